"""Speech recordings with their transcripts: read from disk, and packed into windows of one length."""

from jaxdist.tasks.speech_recognition.sounds.asterisk import asterisk as asterisk
from jaxdist.tasks.speech_recognition.sounds.folder import load as load
from jaxdist.tasks.speech_recognition.sounds.recordings import Recordings as Recordings
from jaxdist.tasks.speech_recognition.sounds.recordings import held_out as held_out
from jaxdist.tasks.speech_recognition.sounds.recordings import shards as shards
from jaxdist.tasks.speech_recognition.sounds.stream import SoundStream as SoundStream
from jaxdist.tasks.speech_recognition.sounds.stream import held_out_windows as held_out_windows
from jaxdist.tasks.speech_recognition.sounds.transcribing import transcripts as transcripts
from jaxdist.tasks.speech_recognition.sounds.windows import Window as Window

__all__ = [
    "Recordings",
    "SoundStream",
    "Window",
    "asterisk",
    "held_out",
    "held_out_windows",
    "load",
    "shards",
    "transcripts",
]
