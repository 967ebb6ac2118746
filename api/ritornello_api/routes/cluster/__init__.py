"""Routes for operators: status, limits, members, backups, activity, health and metrics."""
