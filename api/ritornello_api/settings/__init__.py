"""The settings of the server, and the sources that they are read from.

table         all settings; everything else here is derived from it
kinds         reads, checks and formats values
sources       merges flags, environment variables, the file and the defaults
build         makes `ServerSettings` from the values, and checks that they are consistent
flags         the table as flags of a command
"""

from ritornello_api.settings.build import ServerSettings, SettingsProblems, build
from ritornello_api.settings.flags import SettingsCommand, read_flags, settings_options
from ritornello_api.settings.sources import Reading, read_sources
from ritornello_api.settings.table import GROUPS, SETTINGS, TABLE

__all__ = [
    "GROUPS",
    "SETTINGS",
    "TABLE",
    "Reading",
    "ServerSettings",
    "SettingsCommand",
    "SettingsProblems",
    "build",
    "read_flags",
    "read_sources",
    "settings_options",
]
