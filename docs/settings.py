"""Generates docs/settings.md from the server's table of settings."""

from ritornello_api.settings.flags import default_text
from ritornello_api.settings.kinds import in_words
from ritornello_api.settings.sources import CONFIG_VARIABLE
from ritornello_api.settings.table import GROUPS, TABLE, VARIABLE_PREFIX, Kind, Setting

_HEAD = f"""\
# Settings

Each setting has a default. You can configure it in three ways, in order of precedence:

1. a `ritornello-server serve` flag: `--http-bind 127.0.0.1:7601`
2. an environment variable: `{VARIABLE_PREFIX}HTTP_BIND=127.0.0.1:7601`
3. a TOML file in UTF-8, passed with `--config` or `{CONFIG_VARIABLE}`:

```toml
[http]
bind = "127.0.0.1:7601"
cors_origins = ["https://console.example.org"]

[node]
id = "node-1"
data_directory = "/var/lib/ritornello"
cluster_secret_file = "/etc/ritornello/secret"

[node.peers]
node-1 = "10.0.0.1:7600"
node-2 = "10.0.0.2:7600"
node-3 = "10.0.0.3:7600"
```

`ritornello-server check-config` takes the same flags, variables and file. It reports errors, or
prints all settings with their sources as a valid TOML file. The server rejects unknown groups,
settings, flags and `{VARIABLE_PREFIX}` variables, except those that Kubernetes sets for Services
and the client's variables.

| Type | In a flag or variable | In the file |
| --- | --- | --- |
| number | `5000` or `5_000`, in the unit at the end of the setting's name | `5000` |
| boolean | `true` or `false`; as flags `--http-insecure`, `--no-http-insecure` | `true` |
| address | `host:port`, an IPv6 address in brackets: `[::1]:7601` | `"[::1]:7601"` |
| peers | `node-1=host:port,node-2=host:port,...` | a table, as above, or a string |
| list | `one,two` | `["one", "two"]` |
| path | relative to the server's working directory; empty for none | `"path"` |

Settings contain no secrets, only the paths of secret files. Make those unreadable to other users.

`make docs` generates this page from `api/ritornello_api/settings/table.py`.
"""


def settings_page() -> str:
    return "\n".join([_HEAD, *map(_section, GROUPS)])


def _section(group: str) -> str:
    lines = [
        f"## [{group}]",
        "",
        GROUPS[group],
        "",
        "| Setting, flag and variable | Meaning | Values and default |",
        "| --- | --- | --- |",
    ]
    lines.extend(_row(one) for one in TABLE if one.group == group)
    return "\n".join(lines) + "\n"


def _row(setting: Setting) -> str:
    names = f"`{setting.name}`<br>`{setting.flag}`<br>`{setting.variable}`"
    secret = " Keep it secret." if setting.holds_secret else ""
    allowed = f"{_allowed(setting)}<br>{default_text(setting)}"
    return f"| {names} | {_escaped(setting.help + secret)} | {_escaped(allowed)} |"


def _allowed(setting: Setting) -> str:
    match setting.kind:
        case Kind.INTEGER:
            least, most = setting.minimum or 0, setting.maximum or 0
            multiple = f", a multiple of {setting.multiple_of}" if setting.multiple_of > 1 else ""
            return f"{in_words(setting, least)} to {in_words(setting, most)}{multiple}"
        case Kind.CHOICE:
            return ", ".join(f"`{one}`" for one in setting.choices)
        case Kind.TEXT if setting.form is not None:
            return setting.form.description
        case Kind.TEXTS if setting.form is not None:
            return f"list, each {setting.form.description}"
        case kind:
            return kind.value


def _escaped(text: str) -> str:
    return text.replace("|", "\\|").replace("*", "\\*")
