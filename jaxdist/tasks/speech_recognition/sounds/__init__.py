"""Speech recordings with their transcripts: read from disk, and packed into windows of one length."""

from jaxdist.tasks.speech_recognition.sounds.asterisk import asterisk
from jaxdist.tasks.speech_recognition.sounds.folder import load
from jaxdist.tasks.speech_recognition.sounds.recordings import Recordings, held_out, shards
from jaxdist.tasks.speech_recognition.sounds.stream import SoundStream, held_out_windows
from jaxdist.tasks.speech_recognition.sounds.transcribing import transcripts
from jaxdist.tasks.speech_recognition.sounds.windows import Window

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
