"""Authenticate headers and check a permission, as the server and a route do."""

from reference_nodes.callers.caller import Permission
from reference_nodes.http.base.access import require


def check(access, headers, needs=Permission.API):
    require(access.authenticate(headers, "127.0.0.1"), needs)


def check_change(access, headers):
    check(access, headers, Permission.ADMIN)
