"""The operators, which act for the holders of sessions, and requests that wait for sessions."""
