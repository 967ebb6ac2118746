"""What a node reports: logs, the audit log, metrics, traces, health and warnings."""
