"""The routes of the cluster, its members, and the health of a node."""

from ritornello_api.http.calls import APPLIED_INDEX
from ritornello_api.http.route import (
    CONSISTENCY,
    READ_PROBLEMS,
    WRITE_PROBLEMS,
    Handler,
    Option,
    Reply,
    Route,
    read_route,
)
from ritornello_api.routes.cluster import (
    activity,
    health,
    limits,
    members,
    metrics,
    snapshots,
    status,
)
from ritornello_api.schemas import requests
from ritornello_api.security import Scope


def _health(path: str, name: str, handler: Handler) -> Route:
    return Route(
        f"GET {path}",
        name,
        handler,
        None,
        replies=(
            Reply(200, health.HealthAnswer, "All checks succeed."),
            Reply(503, health.HealthAnswer, "Some checks fail; `checks` says why."),
        ),
    )


CLUSTER_ROUTES = (
    read_route(
        "/v1/cluster",
        "cluster_show",
        status.show,
        Reply(200, status.ClusterAnswer, "The status."),
    ),
    Route(
        "POST /v1/cluster/transfer",
        "cluster_transfer",
        status.transfer,
        Scope.ADMIN,
        fields=status.TransferFields,
        replies=(Reply(200, status.TransferAnswer),),
    ),
    read_route(
        "/v1/cluster/limits",
        "cluster_show_limits",
        limits.show_limits,
        Reply(200, limits.LimitsAnswer),
        CONSISTENCY,
        allows_enqueue=True,
        problems=READ_PROBLEMS,
    ),
    Route(
        "PATCH /v1/cluster/limits",
        "cluster_set_limits",
        limits.set_limits,
        Scope.ADMIN,
        fields=limits.LimitsFields,
        replies=(Reply(200, limits.LimitsAnswer, "All limits, after the change."),),
        problems=WRITE_PROBLEMS,
    ),
    Route(
        "GET /v1/cluster/snapshot",
        "cluster_download",
        snapshots.download,
        Scope.ADMIN,
        replies=(Reply(200, bytes, "The SQLite file.", (APPLIED_INDEX,)),),
        problems=(*READ_PROBLEMS, 507),
        gives=(snapshots.TYPE,),
    ),
    Route(
        "GET /v1/cluster/history",
        "cluster_download_history",
        snapshots.download_history,
        Scope.ADMIN,
        options=(
            Option("start", int, "The lowest `end` of a run in the page."),
            Option("stop", int, "All runs in the page have a lower `end`."),
        ),
        replies=(Reply(200, bytes, "The page."),),
        problems=(409, *READ_PROBLEMS),
        gives=(snapshots.PAGE_TYPE,),
    ),
    Route(
        "POST /v1/cluster/backups",
        "cluster_report_backup",
        snapshots.report_backup,
        Scope.ADMIN,
        replies=(Reply(204),),
    ),
    read_route(
        "/v1/activity",
        "cluster_show_activity",
        activity.show_activity,
        Reply(200, activity.ActivityAnswer, "The activity."),
        Option("theme", requests.Theme, "Only the activity of this theme."),
        Option("task", requests.Group, "Only the attempts of this Django task in the theme."),
    ),
    read_route(
        "/v1/members",
        "members_show_all",
        members.show_all,
        Reply(200, members.MembersAnswer, "The members."),
        Option(
            "consistency",
            requests.Consistency,
            "With `linearizable`, the list has all acknowledged changes. The default is `stale`.",
        ),
        problems=READ_PROBLEMS,
    ),
    Route(
        "PUT /v1/members/{id}",
        "members_put",
        members.put,
        Scope.ADMIN,
        fields=members.MemberFields,
        replies=(Reply(200, members.ListedMember, "The member, after the change."),),
        problems=(409, *READ_PROBLEMS),
    ),
    Route(
        "DELETE /v1/members/{id}",
        "members_remove",
        members.remove,
        Scope.ADMIN,
        options=(
            Option(
                "force",
                bool,
                "Remove the member even if too few other members are running for a quorum.",
            ),
        ),
        replies=(Reply(200, members.MembersAnswer, "The remaining members."),),
        problems=(404, 409, *READ_PROBLEMS),
    ),
)

HEALTH_ROUTES = (
    _health("/livez", "health_live", health.live),
    _health("/readyz", "health_ready", health.ready),
    Route(
        "GET /metrics",
        "health_show",
        metrics.show,
        None,  # the handler requires the scope read, unless the server listens on loopback
        replies=(Reply(200, str, "The metrics, in Prometheus text format."),),
        problems=(401,),
        gives=("text/plain",),
    ),
)
