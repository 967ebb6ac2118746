"""The test files that have moved since a release. Without a row, unchanged tests run twice."""

# Paths in `tests/`: that of the releases, and today's.
MOVED = {
    "api/holding/test_budget.py": "api/operators/test_error_budget.py",
    "api/holding/test_consumers.py": "api/operators/test_consumer_operator.py",
    "api/holding/test_early_acquires.py": "api/operators/test_early_acquires.py",
    "api/holding/test_endings.py": "api/operators/test_end_waiters.py",
    "api/holding/test_front_model.py": "api/operators/test_front_model.py",
    "api/holding/test_wait_limits.py": "api/operators/test_wait_limits.py",
    "api/holding/test_waiting.py": "api/operators/test_long_poll.py",
    "api/http/test_paths.py": "api/http/test_router.py",
    "api/runs/test_calling.py": "api/runs/test_start_and_send.py",
    "api/runs/test_changing.py": "api/runs/test_cancel_and_repair.py",
    "api/runs/test_shortening.py": "api/runs/test_retention.py",
    "api/words/test_files.py": "api/schemas/test_files.py",
    "api/words/test_problems.py": "api/schemas/test_problems.py",
    "api/words/test_refusals.py": "api/schemas/test_refusals.py",
    "api/words/test_requests.py": "api/schemas/test_requests.py",
    "api/words/test_times.py": "api/schemas/test_times.py",
    "sdk/celery/test_starting.py": "sdk/celery/test_duplicate_check.py",
    "sdk/cli/test_finding.py": "sdk/cli/test_app_loader.py",
    "sdk/cli/test_first_process.py": "sdk/cli/test_pid1.py",
    "sdk/cli/test_surroundings.py": "sdk/cli/test_process_state.py",
    "sdk/core/test_conversation.py": "sdk/core/test_consumer.py",
    "sdk/functions/test_large.py": "sdk/functions/test_large_values.py",
    "sdk/functions/test_order.py": "sdk/functions/test_event_scheduler.py",
    "sdk/functions/test_places.py": "sdk/functions/test_source_lines.py",
    "sdk/functions/test_staying.py": "sdk/functions/test_affinity.py",
}


def todays_path(file: str) -> str:
    name = file.removeprefix("tests/")
    return f"tests/{MOVED.get(name, name)}"
