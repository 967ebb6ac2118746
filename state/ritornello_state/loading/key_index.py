"""Completes the index of keys when all sessions are loaded, for `loader`.

These loops can take seconds. They are not compiled, because a compiled loop stops all threads.
"""

from ritornello_state import records
from ritornello_state.loading.corruption import damaged
from ritornello_state.packing import head_of
from ritornello_state.tables import Tables
from ritornello_state.transitions import DONE

SAME_KEY = "another session has the same key"


def complete_keys(tables: Tables) -> None:
    """Sort the keys of packed results. Raises `DamagedStateError` if a key is not unique."""
    for bucket_number in tables.packed_keys.buckets:
        for session_id in tables.packed_keys.sort(bucket_number):
            _check_key(tables, session_id)

    # All other keys are in their themes. Search the keys of the smaller side in the larger one.
    themes = [theme for theme in tables.themes.values() if theme.counts[DONE]]
    if tables.packed.results.size < sum([theme.keys.size for theme in themes]):
        _check_keys_of_results(tables)
    else:
        for theme in themes:
            _check_keys_of_theme(tables, theme)


def _check_keys_of_results(tables: Tables) -> None:
    for session_id, packed in tables.packed.results.items():
        theme_id, key, _, _ = head_of(packed)
        if key is not None and key in tables.themes[theme_id].keys:
            raise damaged(records.SESSION, session_id, SAME_KEY)


def _check_keys_of_theme(tables: Tables, theme: records.Theme) -> None:
    for part in theme.keys.parts:
        for key, session_id in part.items():
            if tables.packed_ids_by_key(theme.theme_id, key):
                raise damaged(records.SESSION, session_id, SAME_KEY)


def _check_key(tables: Tables, session_id: int) -> None:
    """Raise `DamagedStateError` if this session has the key of another, packed result."""
    session = tables.session(session_id)
    if session is not None and session.key is not None:
        ids = tables.packed_ids_by_key(session.theme.theme_id, session.key)
        if ids and ids != [session_id]:
            raise damaged(records.SESSION, session_id, SAME_KEY)
