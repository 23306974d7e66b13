"""The APIs with which brokers reach a share coordinator. Only brokers send them, so the requests are well-formed."""

from differential.areas.share_groups import group_at_start, topic_with_records
from differential.registry import Area
from differential.session import has_no_errors

area = Area()

INITIALIZE, READ, WRITE = "InitializeShareGroupState", "ReadShareGroupState", "WriteShareGroupState"
SUMMARY, DELETE = "ReadShareGroupStateSummary", "DeleteShareGroupState"
AVAILABLE, ACKNOWLEDGED = 0, 2

area.deliberate("share-messages", f"{INITIALIZE}|{READ}|{WRITE}", r"results\.partitions\.error_message", sakia=None)


def initialized(session):
    """Returns a function that builds requests for a share-partition in state epoch 2, which starts at offset 10."""
    topic, group_id = topic_with_records(session, batches=0), session.name("group")
    # This creates the topic of the coordinators.
    group_at_start(session, topic)

    def request(**fields):
        return {"group_id": group_id, "topics": [{"topic_id": topic.id, "partitions": [fields]}]}

    session.call("initialize", INITIALIZE, 0, request(state_epoch=2, start_offset=10), until=has_no_errors)
    return request


@area.scenario(INITIALIZE)
def initialize(session, version):
    request = initialized(session)
    for epoch in (1, 3):
        session.call(f"state epoch {epoch}", INITIALIZE, version, request(state_epoch=epoch, start_offset=epoch))
        session.call(f"read after {epoch}", READ, 0, request())
    session.call("unknown partition", INITIALIZE, version, request(partition=7))


@area.scenario(READ)
def read(session, version):
    request = initialized(session)
    for number, epoch in enumerate((4, 4, 3, 5)):
        session.call(f"read {number}", READ, version, request(leader_epoch=epoch))


@area.scenario(WRITE)
def write(session, version):
    request = initialized(session)
    session.prepare(READ, 0, request(leader_epoch=4))
    batches = [
        {"first_offset": 12, "last_offset": 12, "delivery_state": AVAILABLE, "delivery_count": 2},
        {"first_offset": 13, "last_offset": 19, "delivery_state": ACKNOWLEDGED, "delivery_count": 1},
    ]
    state = {"state_epoch": 2, "leader_epoch": 4, "start_offset": 12, "state_batches": batches}
    for label, change in {"valid": {}, "old leader": {"leader_epoch": 3}, "old state": {"state_epoch": 1}}.items():
        session.call(label, WRITE, version, request(**state | change, delivery_complete_count=7))
    session.call("read", READ, 0, request(leader_epoch=4))


@area.scenario(SUMMARY)
def summary(session, version):
    request = initialized(session)
    session.prepare(READ, 0, request(leader_epoch=4))
    session.call("summary", SUMMARY, version, request())


@area.scenario(DELETE)
def delete(session, version):
    request = initialized(session)
    for number in range(2):
        session.call(f"deletion {number}", DELETE, version, request())
    session.call("read", READ, 0, request())
