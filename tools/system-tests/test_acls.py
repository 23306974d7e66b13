"""A real client is limited by ACLs, and its denials reach the audit log. differential/ compares each rule."""

from confluent_kafka import KafkaError, Producer
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)

from support.confluent import open_consumer, poll_until
from support.security import SecuredCluster
from support.wait import wait_for


def test_client_uses_only_the_topics_that_its_acls_allow(sandbox):
    cluster = SecuredCluster(sandbox, {"offsets.topic.num.partitions": 1}).start_all()
    admin, alice = cluster.admin_client(), cluster.client_config("alice")
    acls = [
        AclBinding(kind, "shop-", ResourcePatternType.PREFIXED, "User:alice", "*", operation, AclPermissionType.ALLOW)
        for kind, operation in [
            (ResourceType.TOPIC, AclOperation.WRITE),
            (ResourceType.TOPIC, AclOperation.READ),
            (ResourceType.GROUP, AclOperation.READ),
        ]
    ]
    for future in admin.create_acls(acls).values():
        future.result(30)
    for future in admin.create_topics([NewTopic(name, 1, 2) for name in ("shop-orders", "payroll")]).values():
        future.result(30)
    cluster.wait_for_topic("shop-orders", 1)

    producer, errors = Producer({**alice, "enable.idempotence": True, "log_level": 2}), {}
    for topic in ("shop-orders", "payroll"):
        producer.produce(topic, b"value", on_delivery=lambda error, sent: errors.update({sent.topic(): error}))
    assert producer.flush(30) == 0
    assert errors["shop-orders"] is None
    assert errors["payroll"].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
    assert list(producer.list_topics(timeout=30).topics) == ["shop-orders"]

    with open_consumer(cluster.bootstrap, "shop-billing", {**alice, "group.protocol": "consumer"}) as consumer:
        consumer.subscribe(["^.*"])
        assert next(poll_until(consumer, lambda: False, 30)).topic() == "shop-orders"
        assert [partition.topic for partition in consumer.assignment()] == ["shop-orders"]

    denial = 'principal="User:alice" address=127.0.0.1 api=Metadata operation=Describe resource_type=Topic'
    wait_for("the audit line", lambda: f'{denial} resource="payroll"' in cluster.log(1) + cluster.log(2), 10)
