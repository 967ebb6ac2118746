"""Executes `async def` functions, and turns their tasks, timers and threads into events."""
