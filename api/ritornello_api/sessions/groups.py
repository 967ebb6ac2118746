"""Refuses a job without a group if its handler orders or paces its jobs by group.

Only a handler's code requires a group. A manual policy does not, because it would stop producers
whose code has not changed.
"""

from ritornello_api.node.gateway import Gateway
from ritornello_api.schemas import requests
from ritornello_api.schemas.problems import bad_request
from ritornello_runs.groups import setting_for_groups
from ritornello_state.operations import Target


def refuse_missing_group(
    gateway: Gateway, request: requests.Request, target: Target | None = None
) -> None:
    """Raise `Refusal` if a request or transaction queues a job that lacks a required group.

    Over HTTP, the path names the receiver of a message, so pass it as `target`.
    """
    if isinstance(request, requests.Txn):
        for operation in request.operations:
            refuse_missing_group(gateway, operation)
    elif isinstance(request, requests.New):
        if request.group is None and request.repeat_after is not None:
            _check_theme(gateway, request.theme)
    elif isinstance(request, requests.Send) and request.start is not None and request.group is None:
        receiver = request.target if target is None else target
        if isinstance(receiver, tuple):
            _check_theme(gateway, receiver[0])


def _check_theme(gateway: Gateway, theme_id: int) -> None:
    theme = gateway.state.theme(theme_id)
    if theme is None or theme.defaults is None:
        return
    setting = setting_for_groups(dict(theme.defaults.settings).get)
    # A function's schedule and `on_give_up` start runs without a group.
    if setting and not gateway.is_declared(theme_id):
        raise bad_request(f"the handler of this theme has {setting}, so each job needs a `group`")
