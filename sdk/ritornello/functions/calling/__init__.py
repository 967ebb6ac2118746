"""What callers use: functions, their starts, and their runs."""
