"""The server as a process: signals, file descriptors, exit statuses, its clock and the release."""
