"""Consumers, the sessions that they hold, and requests that wait for sessions."""
