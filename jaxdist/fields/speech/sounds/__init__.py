"""Speech recordings with their transcripts: read from disk, and packed into windows of one length."""

from jaxdist.fields.speech.sounds.asterisk import asterisk as asterisk
from jaxdist.fields.speech.sounds.folder import load as load
from jaxdist.fields.speech.sounds.recordings import Recordings as Recordings
from jaxdist.fields.speech.sounds.recordings import held_out as held_out
from jaxdist.fields.speech.sounds.recordings import shards as shards
from jaxdist.fields.speech.sounds.stream import SoundStream as SoundStream
from jaxdist.fields.speech.sounds.stream import held_out_windows as held_out_windows
from jaxdist.fields.speech.sounds.transcribing import transcripts as transcripts
from jaxdist.fields.speech.sounds.windows import Window as Window
