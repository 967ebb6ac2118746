"""Masks credentials in texts that are stored on request: reasons, and `errors="message"`."""

import re

MASK = "***"

# Each level of JSON or `repr` may put more backslashes before these characters.
_SLASH = r"\\{0,15}/"
_QUOTE = r"\\{0,15}['\"]"

# A password may contain unescaped `@` and `/`. Digits before a path are a port. The bounds keep the
# time linear.
_PASSWORD = re.compile(
    rf"(:{_SLASH}{_SLASH}[^\s:/\[]{{0,256}}:)(?![0-9]{{1,5}}(?:[?#]|{_SLASH}))"
    r"(?:[^\s?]{1,2048}|[^\s@]{1,2048})(?=@)"
)
_TOKEN_AS_USER = re.compile(rf"(https?:{_SLASH}{_SLASH})[^\s:/?@]{{1,2048}}(?=:?@)")
# Go's `app:secret@tcp(db)/shop`. Only a word's first user name is tried, to keep the time linear.
_GO_PASSWORD = re.compile(rf"(?<!\S)((?>\S*?\w:(?!{_SLASH}{_SLASH})))\S+(?=@(?:\w+\(|/))")
# HTTP libraries often name only the path, so a query needs no scheme before it.
_QUERY = re.compile(r"\S[?#][^\s=?#&]+=")
_PARAMETER = re.compile(r"([?#&][^\s=?#&]+=)(?!=)([^\s&\"]+)")
_AFTER_URL = "'`)]}>,.:;"

_ORIGIN = rf"(?:https?|wss?):{_SLASH}{_SLASH}[^\s/]{{0,512}}"
# Without a scheme, only a dot or a port tells a host from a directory.
_HOST = r"(?<![\w./\\-])[\w-]++(?:(?:\.[\w-]++)++(?::[0-9]++)?|:[0-9]++)"
# A path without its host counts only after these words. Elsewhere, it may be that of a file.
_BEFORE_PATH = rf"(?:url[:=] ?|url type: |URL |GET |POST |PUT |characters\. )(?:{_QUOTE})?"
_PATH = re.compile(rf"({_ORIGIN}|{_HOST}|{_BEFORE_PATH})({_SLASH}[^\s?#'\"]+)")
_LONG_WORD = re.compile(r"[\w%=-]{20,}", re.ASCII)
# A UUID may be a record's id, but some services use one as a webhook's secret.
_RANDOM = re.compile("[a-z0-9]{20}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)

_HEADER_END = r"(?i:-token|-secret|(?:api|access|auth|secret|subscription)-key|apikey)"
_HEADER = rf"(?:(?i:authorization|cookie)|{_HEADER_END})"
# The end of a secret's name in a dict, in JSON or in a `repr`
_LOGIN_FIELD = r"(?i:passw(?:or)?d(?:[0-9]|_?confirm(?:ation)?)?|passphrase|pwd)"
_SERVICE_FIELD = r"(?i:secret|token|(?:api|access|auth|private|secret)[_-]?key)"
_FIELD = rf"(?:{_LOGIN_FIELD}|{_SERVICE_FIELD})"
# In an empty query parameter, and in `"token=" + token`, the quote ends a text.
_KEYWORD = rf"(?<![\w?&])(?!(?<=['\"])\w*+ ?= ?{_QUOTE}[\s,)])\w*{_FIELD} ?= ?"
# A tuple, or a list in a list. A single list of two words is rarely a header.
_PAIR = rf"(?:\(|\[\[|\], ?\[)b?{_QUOTE}[\w-]{{0,64}}{_HEADER}{_QUOTE}, ?"
# JavaScript and Go quote no key, but "token: '}'" is a parser's message. A multidict has lists.
_KEY = rf"(?:(?:{_HEADER}|{_FIELD}){_QUOTE}|{_LOGIN_FIELD}) ?: ?\[?"
_AFTER_ESCAPE = r"(?<=\\[nt])"  # a stored reason has `\n` instead of a line break
_OPTION = rf"(?:(?<![\w-])|{_AFTER_ESCAPE})--(?!no-)[\w-]{{0,64}}{_FIELD}"
_THEN = rf"(?:{_QUOTE},\s*+|[ \t]|\\t)"  # the next argument follows in a list, or after a space


def _argument_of(program: str) -> str:
    """The text from a program's name to the start of one of its arguments.

    A short option means a secret only to certain programs. The last name counts, to keep the time
    linear. A line continues after a backslash or a comma.
    """
    name = rf"(?:(?<!\w)|{_AFTER_ESCAPE})(?i:{program})"
    return rf"{name}(?:(?!{name})(?:.|(?<=[\\,])\n))*?(?:[ \t'\"]|\\t)"


_ARGUMENT_OF_CURL = _argument_of("curl|--next")
_CURL_OPTIONS = (
    r"-[fgiIkLNOsSv]*+u|--user(?![\w-])",
    r"-U|--proxy-user",
    r"--oauth2-bearer",
    r"--cookie(?!-)",
)
_ARGUMENT_OF_MYSQL = _argument_of("mysql|mariadb")
_SECRET_OPTIONS = (
    rf"{_OPTION}{_THEN}(?!-|(?:is|or|and|must|to|for|option)\s)",  # as in "--token is required"
    rf"sshpass{_THEN}(?:{_QUOTE})?-p{_THEN}?",
    *(rf"{_ARGUMENT_OF_CURL}(?:{name})(?!:\s|{_QUOTE}\s)=?{_THEN}?" for name in _CURL_OPTIONS),
    rf"{_argument_of('redis-cli')}(?:-a|--pass){_THEN}",
    rf"{_ARGUMENT_OF_MYSQL}-p(?!{_QUOTE}[\s,\]])",
)
_QUOTE_IN_SHELL = rf"(?:{_QUOTE}){{5}}"  # `shlex` writes a quote within quotes as '"'"'
_UNTIL_QUOTE = rf"(?:{_QUOTE_IN_SHELL}|(?!\2)\\*+.)+"  # group 2 is the opening quote
_QUOTED_REST = rf"(?:(?<=:)({_QUOTE})(?![\s,\]]).*?\3)?"  # as in `-u app:'s 3'`
# Each has its own pass, because one may begin within the match of another.
_OPTION_VALUES = [
    re.compile(rf"({option}(?:b?({_QUOTE}))?)(?(2){_UNTIL_QUOTE}|[^\s'\"\\]+{_QUOTED_REST})")
    for option in _SECRET_OPTIONS
]
# A connection string of libpq, MySQL, JDBC, ODBC or Azure
_DSN_NAME = r"(?i:passw(?:or)?d[0-9]?|accountkey|[;_]pwd)="
_VARIABLE = r"[A-Z]_(?:PASS|KEY)="
# Such a name, or that of an option or an environment variable
_SETTING = rf"(?:{_DSN_NAME}|(?:(?i:passphrase)|{_SERVICE_FIELD}|{_HEADER_END})=|{_VARIABLE})"
# Its value may be in braces. A `repr` shows an unset field as None.
_SETTING_VALUE = re.compile(
    rf"({_SETTING}(?!=|b?{_QUOTE}|None(?![^\s,;)]))\{{?)((?<=\{{)[^}}]{{1,256}}|[^\s;\"]+)"
)
# If an option and its value are in one pair of quotes, the value ends only with them.
_ARGUMENTS = [
    re.compile(rf"({before}({_QUOTE}){name}){_UNTIL_QUOTE}\\*(?=\2(?:[,\]\s'\"]|$))")
    for before, name in (
        (r"(?:\[|, )", rf"[\w-]{{0,64}}{_SETTING}"),
        (" ", rf"-[\w-]{{0,64}}{_SETTING}"),
        (_ARGUMENT_OF_MYSQL, "-p"),
    )
]
_NUMERIC_PASSWORD = re.compile(rf"({_LOGIN_FIELD}{_QUOTE} ?: ?)[0-9]+")
# The value of a secret field or header, or a header value in a library's validation error
_QUOTED_VALUE = re.compile(
    rf"((?:{_KEY}|{_KEYWORD}|{_PAIR}|header value:? |{_DSN_NAME}|{_VARIABLE})"
    rf"b?({_QUOTE})){_UNTIL_QUOTE}"
)
# In lower case, "authorization: declined" is more often a sentence than a header.
_HEADER_LINE = re.compile(
    rf"((?:Authorization|Cookie|{_HEADER_END}): |(?<=-H)(?:Authorization|Cookie):)[^\r\n'\"]+"
)
_BEARER = re.compile(r"([Bb]earer )(?![a-z]{1,15}(?![\w~+/=-]))[\w.~+/=-]+")


def mask_credentials(text: str) -> str:
    """Replace the passwords, query values and tokens in URLs, and secret headers and fields."""
    if "@" in text:
        text = _TOKEN_AS_USER.sub(rf"\g<1>{MASK}", text)
        text = _PASSWORD.sub(rf"\g<1>{MASK}", text)
        text = _GO_PASSWORD.sub(rf"\g<1>{MASK}", text)
    text = _PATH.sub(lambda path: path[1] + _LONG_WORD.sub(_mask_token, path[2]), text)
    in_commands = (*_ARGUMENTS, *_OPTION_VALUES)
    for value in (_QUOTED_VALUE, _NUMERIC_PASSWORD, _HEADER_LINE, _BEARER, *in_commands):
        text = value.sub(rf"\g<1>{MASK}", text)

    if "=" not in text:
        return text
    text = _SETTING_VALUE.sub(_mask_parameter, text)
    query = _QUERY.search(text)
    if query is None:
        return text
    # An invalid URL may contain spaces, so its parameters can follow anywhere.
    return text[: query.start()] + _PARAMETER.sub(_mask_parameter, text[query.start() :])


def _mask_token(long_word: re.Match[str]) -> str:
    """Names such as `report-2026-first-quarter` stay, because they explain an error."""
    word = long_word[0]
    has_mixed_case = word not in {word.lower(), word.upper()}
    return MASK if has_mixed_case or _RANDOM.search(word) else word


def _mask_parameter(parameter: re.Match[str]) -> str:
    name, value = parameter.groups()
    length = len(value.rstrip(_AFTER_URL))
    return name + MASK + value[length:] if length else parameter[0]
