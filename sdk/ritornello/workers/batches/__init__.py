"""Handlers that get many sessions in one call. Each has its own connection, and its own calls.

collector   forms batches from the sessions that arrive
runners     run a call on an event loop, or in a thread
worker      starts the calls, gives their verdicts, and stops
"""
