"""Locks and rights in PostgreSQL and MySQL, whatever the library and the driver are."""

# A relay's machine may vanish before its COMMIT. PostgreSQL would keep its locks for hours, and all
# other relays would wait in silence. These limits end with the transaction, so they suit any pool.
# Autocommit would break programs whose listeners begin a transaction, as for SET LOCAL.
# MySQL has no limit for just one transaction, but it ends a wait with an error by default.
# Unlike `set_config`, SET needs no privilege. Some drivers take only one statement at a time.
LIMIT_LOCKS = (
    "SET LOCAL idle_in_transaction_session_timeout = '10s'; SET LOCAL lock_timeout = '20s'"
)

# The codes of errors: strings in PostgreSQL, and numbers in MySQL.
DENIED = ("42501", 1142, 1143)
LOCKED = ("55P03", 1205)
OVERTAKEN = ("40001",)  # above READ COMMITTED, if another relay has just changed the same row


def has_code(error: Exception, codes: tuple[str | int, ...]) -> bool:
    """Whether the database has answered with one of these codes. Its texts may be translated."""
    cause = error.__cause__ or error  # both libraries wrap the driver's error
    first = next(iter(cause.args), None)
    reported = [getattr(cause, name, None) for name in ("sqlstate", "pgcode", "errno")]
    reported.append(first.get("C") if isinstance(first, dict) else first)  # pg8000 has a dict
    return any(code in codes for code in reported)
