"""Functions that run by themselves, with `every` or `cron`."""
