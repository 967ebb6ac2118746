"""Live output of sessions, which does not pass through the log.

recent      the chunks that a node keeps in memory, and what a reader has missed
following   takes chunks from holders and other nodes, and gives them to readers
"""
