"""The users of the matrix. Each has the ACLs that its name lists, on the resources whose names start with `OWN`."""

import itertools

OWN, OTHER = "own-", "other-"
RESOURCE_TYPES = dict(zip("Topic Group Cluster TransactionalId DelegationToken User".split(), itertools.count(2)))
_OPERATION_NAMES = """All Read Write Create Delete Alter Describe ClusterAction DescribeConfigs AlterConfigs
    IdempotentWrite CreateTokens DescribeTokens TwoPhaseCommit"""
OPERATIONS = dict(zip(_OPERATION_NAMES.split(), itertools.count(2)))
LITERAL, PREFIXED = 3, 4
DENY, ALLOW = 2, 3

# The combinations that get past the first check of an API. The prefix "No" denies an operation.
_COMBINATIONS = [
    *itertools.product(["Group_Read", "Group_Describe", "Group_Delete"], ["Topic_Read", "Topic_Describe"]),
    *itertools.product(["TransactionalId_Write"], ["Topic_Write", "Topic_Describe", "Group_Read", "Group_Describe"]),
    *itertools.product(["Topic_Describe"], ["Topic_Create", "Cluster_Create", "Cluster_Delete"]),
    *itertools.product(["Topic_DescribeConfigs"], ["Topic_Create", "Cluster_Create"]),
    ("TransactionalId_Describe", "Topic_Describe"),
    ("TransactionalId_Write", "Group_Read", "Topic_Read"),
    ("Topic_All", "Group_All", "TransactionalId_All", "Cluster_All"),
    ("Topic_All", "Topic_NoDescribe"),
    ("Topic_Write", "Topic_NoWrite"),
    ("Cluster_All", "Cluster_NoDescribe", "Cluster_NoClusterAction"),
]
_SINGLES = [(f"{kind}_{operation}",) for kind in RESOURCE_TYPES for operation in OPERATIONS]
USERS = {"nobody": ()} | {"_and_".join(permissions): permissions for permissions in _SINGLES + _COMBINATIONS}
PASSWORD = "matrix-password"


def acls():
    """Returns the entries of a CreateAcls request for all users."""
    return [_acl(user, *permission.split("_")) for user, permissions in USERS.items() for permission in permissions]


def _acl(user, kind, operation):
    name, pattern_type = ("kafka-cluster", LITERAL) if kind == "Cluster" else (OWN, PREFIXED)
    return {
        "resource_type": RESOURCE_TYPES[kind],
        "resource_name": name,
        "resource_pattern_type": pattern_type,
        "principal": f"User:{user}",
        "host": "*",
        "operation": OPERATIONS[operation.removeprefix("No")],
        "permission_type": DENY if operation.startswith("No") else ALLOW,
    }
