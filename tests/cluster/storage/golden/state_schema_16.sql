-- application_id 1383362166

-- user_version 15

-- page_size 16384

-- encoding UTF-8

-- journal_mode delete

CREATE TABLE cluster (
    cluster_id TEXT NOT NULL,
    format_version INTEGER NOT NULL,
    applied_index INTEGER NOT NULL,
    applied_term INTEGER NOT NULL,
    digest INTEGER NOT NULL,
    seal INTEGER NOT NULL
);

CREATE TABLE themes (
    theme_id INTEGER PRIMARY KEY,
    policy TEXT NOT NULL,
    paused INTEGER NOT NULL,
    served INTEGER NOT NULL
);

CREATE TABLE consumers (
    consumer_id BLOB PRIMARY KEY,
    seen_ms INTEGER NOT NULL
) WITHOUT ROWID;

CREATE TABLE windows (
    proposer TEXT PRIMARY KEY,
    incarnation INTEGER NOT NULL,
    floor INTEGER NOT NULL
) WITHOUT ROWID;

CREATE TABLE answers (
    proposer TEXT,
    sequence INTEGER,
    results BLOB NOT NULL,
    failure BLOB,
    PRIMARY KEY (proposer, sequence)
) WITHOUT ROWID;

CREATE TABLE receipts (
    key BLOB PRIMARY KEY,
    fingerprint BLOB NOT NULL,
    expires_ms INTEGER NOT NULL,
    result BLOB,
    unused_id INTEGER NOT NULL
) WITHOUT ROWID;

CREATE TABLE sessions (
    session_id INTEGER PRIMARY KEY,
    theme_id INTEGER NOT NULL,
    key BLOB,
    phase INTEGER NOT NULL,
    priority INTEGER NOT NULL,
    epoch INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    attempts INTEGER NOT NULL,
    created_ms INTEGER NOT NULL,
    updated_ms INTEGER NOT NULL,
    due_ms INTEGER NOT NULL,
    touched_ms INTEGER NOT NULL,
    lease_ms INTEGER NOT NULL,
    progress_ms INTEGER NOT NULL,
    consumer_id BLOB,
    trace BLOB NOT NULL,
    history TEXT NOT NULL,
    chunk_count INTEGER NOT NULL
);

CREATE TABLE "short_chunks" (
    session_id INTEGER,
    position INTEGER,
    data BLOB NOT NULL,
    PRIMARY KEY (session_id, position)
) WITHOUT ROWID;

CREATE TABLE meta (
    version INTEGER NOT NULL,
    applied_index INTEGER NOT NULL,
    term INTEGER NOT NULL,
    now_ms INTEGER NOT NULL,
    horizon TEXT NOT NULL,
    last_session_id INTEGER NOT NULL,
    key_epoch INTEGER NOT NULL,
    turn INTEGER NOT NULL,
    limits TEXT NOT NULL,
    members TEXT NOT NULL
);

CREATE TABLE long_chunks (
    session_id INTEGER NOT NULL,
    position INTEGER NOT NULL,
    data BLOB NOT NULL
);

CREATE UNIQUE INDEX long_chunk_places ON long_chunks (session_id, position);

CREATE VIEW chunks AS
SELECT session_id, position, data FROM short_chunks
UNION ALL SELECT session_id, position, data FROM long_chunks;

CREATE TABLE messages (
    session_id INTEGER,
    number INTEGER,
    name TEXT NOT NULL,
    data BLOB NOT NULL, at_ms INTEGER,
    PRIMARY KEY (session_id, number)
) WITHOUT ROWID;

CREATE TABLE names (
    theme_id INTEGER PRIMARY KEY,
    name TEXT NOT NULL
);

CREATE TABLE session_groups (
    session_id INTEGER PRIMARY KEY,
    name TEXT NOT NULL
);

CREATE TABLE session_values (
    session_id INTEGER,
    name TEXT,
    at_ms INTEGER NOT NULL,
    data BLOB NOT NULL,
    PRIMARY KEY (session_id, name)
) WITHOUT ROWID;

CREATE TABLE paces (
    theme_id INTEGER,
    name TEXT,
    started_us INTEGER NOT NULL,
    PRIMARY KEY (theme_id, name)
) WITHOUT ROWID;

CREATE TABLE parents (
    session_id INTEGER PRIMARY KEY,
    generation INTEGER NOT NULL
);

CREATE TABLE links (
    session_id INTEGER,
    parent_id INTEGER,
    generation INTEGER NOT NULL,
    notify INTEGER NOT NULL,
    is_own INTEGER NOT NULL,
    PRIMARY KEY (session_id, parent_id)
) WITHOUT ROWID;

CREATE TABLE functions (
    theme_id INTEGER PRIMARY KEY,
    deciding_hash TEXT NOT NULL,
    removal BLOB
);

CREATE TABLE declarations (
    theme_id INTEGER,
    body_hash TEXT,
    number INTEGER NOT NULL,
    first_ms INTEGER NOT NULL,
    history INTEGER NOT NULL,
    keep_ms INTEGER NOT NULL,
    body BLOB NOT NULL,
    PRIMARY KEY (theme_id, body_hash)
) WITHOUT ROWID;

CREATE TABLE workers (
    worker_id BLOB PRIMARY KEY,
    name TEXT NOT NULL,
    host TEXT NOT NULL,
    version TEXT NOT NULL,
    slots INTEGER NOT NULL,
    started_ms INTEGER NOT NULL,
    declared TEXT NOT NULL
) WITHOUT ROWID;

CREATE TABLE pulses (
    worker_id BLOB PRIMARY KEY,
    active INTEGER NOT NULL,
    seen_ms INTEGER NOT NULL,
    expires_ms INTEGER NOT NULL
) WITHOUT ROWID;

CREATE TABLE deletions (
    session_id INTEGER,
    only_details INTEGER,
    log_index INTEGER NOT NULL,
    expires_ms INTEGER NOT NULL,
    PRIMARY KEY (session_id, only_details)
) WITHOUT ROWID;

CREATE TABLE turns (
    theme_id INTEGER,
    name TEXT,
    at_ms INTEGER NOT NULL,
    number INTEGER NOT NULL,
    PRIMARY KEY (theme_id, name)
) WITHOUT ROWID;

CREATE TABLE inboxes (
    session_id INTEGER PRIMARY KEY,
    first_unseen INTEGER NOT NULL,
    start_number INTEGER NOT NULL,
    start BLOB
);

CREATE TABLE starts (
    session_id INTEGER,
    first_number INTEGER,
    last_number INTEGER NOT NULL,
    data BLOB NOT NULL,
    PRIMARY KEY (session_id, first_number)
) WITHOUT ROWID;

CREATE TABLE superseded (
    session_id INTEGER PRIMARY KEY,
    key BLOB NOT NULL
);

CREATE TABLE hashed_paces (
    theme_id INTEGER,
    group_hash BLOB,
    started_us INTEGER NOT NULL,
    per_minute INTEGER NOT NULL,
    throttled_until_ms INTEGER NOT NULL,
    PRIMARY KEY (theme_id, group_hash)
) WITHOUT ROWID;

CREATE TABLE reindexings (
    theme_id INTEGER PRIMARY KEY,
    steps_left INTEGER NOT NULL,
    fills_line INTEGER NOT NULL
);

CREATE TABLE bundles (
    session_id INTEGER,
    position INTEGER,
    data BLOB NOT NULL,
    PRIMARY KEY (session_id, position)
) WITHOUT ROWID;
