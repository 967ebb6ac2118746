"""Knows what a run is: its records, its timeline, its status, and how to repair it.

Client, server, history and audit all read runs with this package. The server's wheel has the same
files as `ritornello_runs`, so neither distribution needs the other. Therefore imports are relative,
msgspec is the only dependency, and there is no I/O and no clock.
"""
