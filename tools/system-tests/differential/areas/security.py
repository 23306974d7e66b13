"""The APIs that manage ACLs, SCRAM users and quotas. They have their own brokers, because defaults affect everybody."""

from differential.normalize import unordered
from differential.registry import Area

area = Area(
    {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
)
unordered("DescribeAcls", "resources", "resources.acls")
unordered("DeleteAcls", "filter_results.matching_acls")
unordered("AlterUserScramCredentials", "results")
unordered("DescribeUserScramCredentials", "results", "results.credential_infos")
unordered("AlterClientQuotas", "entries", "entries.entity")
unordered("DescribeClientQuotas", "entries", "entries.entity", "entries.values")

area.deliberate("empty-salted-password", "AlterUserScramCredentials", "results.error_code", "salted_password=empty")
area.deliberate("quota-host-names", "AlterClientQuotas", "entries.error_code", "host name")

ANY, MATCH, LITERAL, PREFIXED = 1, 2, 3, 4
TOPIC, GROUP, CLUSTER = 2, 3, 4
READ, WRITE, DENY, ALLOW = 3, 4, 2, 3
SHA_256, SHA_512 = 1, 2
EXACT, DEFAULT, SPECIFIED = 0, 1, 2
CODES = [-1, 0, 1, 2, 3, 4, 7, 8, 15, 16]


def acl(name, **fields):
    binding = {"resource_type": TOPIC, "resource_name": name, "resource_pattern_type": LITERAL}
    return binding | {"principal": f"User:{name}", "host": "*", "operation": READ, "permission_type": ALLOW} | fields


def acl_filter(binding, **fields):
    return {
        "resource_type_filter": binding["resource_type"],
        "resource_name_filter": binding["resource_name"],
        "pattern_type_filter": binding["resource_pattern_type"],
        "principal_filter": binding["principal"],
        "host_filter": binding["host"],
        "operation": binding["operation"],
        "permission_type": binding["permission_type"],
    } | fields


def create_similar_acls(session):
    """Creates an ACL and others that differ from it in one field, and returns the first."""
    name = session.name()
    others = [
        {"resource_type": GROUP},
        {"resource_name": "*"},
        {"resource_name": name[:-1]},
        {"resource_name": name[:-1], "resource_pattern_type": PREFIXED},
        {"resource_name": name + "x", "resource_pattern_type": PREFIXED},
        {"resource_pattern_type": PREFIXED},
        {"principal": "User:*"},
        {"host": "10.0.0.1"},
        {"operation": WRITE},
        {"permission_type": DENY},
    ]
    session.prepare("CreateAcls", 3, {"creations": [acl(name, **fields) for fields in [{}, *others]]})
    return acl(name)


def wait_for_metadata(session):
    """A broker that knows a new topic also knows all earlier changes."""
    session.topic()


@area.scenario("CreateAcls")
def create_acls(session, version):
    name = session.name()
    fields = ("resource_type", "resource_pattern_type", "operation", "permission_type")
    values = {f"creations.{field}": CODES for field in fields}
    session.vary("one ACL", "CreateAcls", version, {"creations": [acl(name)]}, values)
    mixed = [acl(name, resource_type=CLUSTER, resource_name="kafka-cluster"), acl(name, principal="alice"), acl(name)]
    session.call("valid and invalid", "CreateAcls", version, {"creations": mixed})
    hosts = ("10.0.0.0/8", "10.0.0.1/24", "2001:db8::/32", "10.0.0.0/33", "10.0.0/8", "host/8", "/", "")
    session.call("address ranges", "CreateAcls", version, {"creations": [acl(name, host=host) for host in hosts]})
    wait_for_metadata(session)
    everything = {"resource_type_filter": ANY, "pattern_type_filter": ANY, "operation": ANY, "permission_type": ANY}
    session.call("result", "DescribeAcls", version, everything | {"principal_filter": f"User:{name}"})


@area.scenario("DescribeAcls")
def describe_acls(session, version):
    binding = create_similar_acls(session)
    wait_for_metadata(session)
    values = dict.fromkeys(("resource_type_filter", "pattern_type_filter", "operation", "permission_type"), CODES)
    session.vary("literal", "DescribeAcls", version, acl_filter(binding), values)
    session.vary("match", "DescribeAcls", version, acl_filter(binding, pattern_type_filter=MATCH), values)


@area.scenario("DeleteAcls")
def delete_acls(session, version):
    def request():
        return {"filters": [acl_filter(create_similar_acls(session))]}

    fields = ("resource_type_filter", "pattern_type_filter", "operation", "permission_type")
    session.vary("one filter", "DeleteAcls", version, request, {f"filters.{field}": CODES for field in fields})
    binding = create_similar_acls(session)
    overlapping = {"filters": [acl_filter(binding, pattern_type_filter=MATCH), acl_filter(binding, host_filter=None)]}
    session.call("overlapping filters", "DeleteAcls", version, overlapping)
    session.call("again", "DeleteAcls", version, overlapping)


def upsertion(name, mechanism=SHA_256, iterations=4096):
    return {"name": name, "mechanism": mechanism, "iterations": iterations, "salt": b"s", "salted_password": b"p" * 32}


def create_user(session, *mechanisms):
    name = session.name("user")
    for mechanism in mechanisms:
        session.prepare("AlterUserScramCredentials", 0, {"upsertions": [upsertion(name, mechanism, 4096 * mechanism)]})
    return name


@area.scenario("AlterUserScramCredentials")
def alter_users(session, version):
    def call(label, upsertions=(), deletions=()):
        deletions = [{"name": name, "mechanism": mechanism} for name, mechanism in deletions]
        session.call(label, "AlterUserScramCredentials", version, {"upsertions": upsertions, "deletions": deletions})

    def creation():
        return {"upsertions": [upsertion(session.name("user"))]}

    def deletion():
        return {"deletions": [{"name": create_user(session, SHA_256), "mechanism": SHA_256}]}

    iterations = {"upsertions.iterations": [-1, 0, 4095, 16384, 16385]}
    session.vary("create", "AlterUserScramCredentials", version, creation, iterations)
    session.vary("delete", "AlterUserScramCredentials", version, deletion)
    user, other = create_user(session, SHA_256, SHA_512), session.name("user")
    call("both mechanisms", [upsertion(user, SHA_256), upsertion(user, SHA_512), upsertion(other)])
    call("delete and set", [upsertion(user, SHA_512)], [(user, SHA_256)])
    call("invalid and then valid", [upsertion(user, iterations=1), upsertion(user)])
    call("delete one mechanism", deletions=[(user, SHA_512)])
    wait_for_metadata(session)
    session.call("result", "DescribeUserScramCredentials", 0, {"users": [{"name": user}, {"name": other}]})


@area.scenario("DescribeUserScramCredentials")
def describe_users(session, version):
    def own_users(response):
        return response | {"results": [result for result in response["results"] if result["user"].startswith("user")]}

    users = [{"name": create_user(session, SHA_256, SHA_512)}, {"name": create_user(session, SHA_512)}]
    wait_for_metadata(session)
    session.vary("two users", "DescribeUserScramCredentials", version, {"users": users}, view=own_users)
    session.call("unknown", "DescribeUserScramCredentials", version, {"users": [{"name": "nobody"}, {"name": ""}]})


def alteration(entity, key="producer_byte_rate", value=1e9, remove=False):
    components = [{"entity_type": kind, "entity_name": name} for kind, name in entity.items()]
    return {"entity": components, "ops": [{"key": key, "value": value, "remove": remove}]}


def own_quotas(response):
    """Drops the entities of other sessions, and orders the rest."""
    if response["entries"] is None:
        return response
    entries = {}
    for entry in response["entries"]:
        names = [component["entity_name"] or "" for component in entry["entity"]]
        if any(name.startswith("name") for name in names):
            entries[str(entry["entity"])] = str(entry["values"])
    return response | {"entries": entries}


@area.scenario("AlterClientQuotas")
def alter_quotas(session, version):
    def call(label, *entries):
        session.call(label, "AlterClientQuotas", version, {"entries": entries})

    session.vary("user", "AlterClientQuotas", version, lambda: {"entries": [alteration({"user": session.name("new")})]})
    name, rate = session.name(), "connection_creation_rate"
    keys = ("producer_byte_rate", "consumer_byte_rate", "request_percentage", "controller_mutation_rate", rate)
    entities = [{"user": name}, {"client-id": name}, {"user": name, "client-id": None}, {"ip": "10.0.0.1"}]
    for number, entity in enumerate([*entities, {"ip": "::2"}, {"ip": None}, {"ip": "10.0.0.1", "user": name}]):
        for key in keys:
            for value in (1e6 + 0.5, 3e9, 1e6):
                call(f"entity {number}: {key}={value}", alteration(entity, key, value))
    call("host name", alteration({"ip": "localhost"}, rate))
    removals = [alteration(entities[0], keys[0], remove=True), alteration(entities[1], "unknown", remove=True)]
    call("remove", *removals, alteration({"user": session.name()}, remove=True))
    unchanged = {"entries": [alteration({"client-id": name}, value=5e6)], "validate_only": True}
    session.call("validate only", "AlterClientQuotas", version, unchanged)
    wait_for_metadata(session)
    session.call("result", "DescribeClientQuotas", version, {"components": []}, view=own_quotas)
    address = {"entity_type": "ip", "match_type": EXACT, "match_name": "10.0.0.1"}
    session.call("address", "DescribeClientQuotas", version, {"components": [address]})


@area.scenario("DescribeClientQuotas")
def describe_quotas(session, version):
    user, client = session.name(), session.name()
    entities = [{"user": user}, {"client-id": client}]
    entities += [{"user": a, "client-id": b} for a, b in ((user, client), (user, None), (None, client))]
    session.prepare("AlterClientQuotas", version, {"entries": [alteration(entity) for entity in entities]})
    wait_for_metadata(session)
    exact = {"entity_type": "user", "match_type": EXACT, "match_name": user}
    values = {"components.entity_type": ["", "client-id", "ip", "group"]}
    session.vary("user", "DescribeClientQuotas", version, {"components": [exact]}, values, view=own_quotas)
    matches = {"exact": (EXACT, client), "default": (DEFAULT, None), "any": (SPECIFIED, None)}
    for label, (match_type, name) in matches.items():
        for kind in ("client-id", "ip"):
            component = {"entity_type": kind, "match_type": match_type, "match_name": name}
            for components in ([component], [exact, component]):
                for strict in (False, True):
                    case = f"{label} {kind} of {len(components)}, strict={strict}"
                    request = {"components": components, "strict": strict}
                    session.call(case, "DescribeClientQuotas", version, request, view=own_quotas)
