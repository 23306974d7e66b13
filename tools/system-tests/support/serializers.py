"""Prints an order in each format, as Confluent's serializers encode it. It needs the packages in REQUIREMENTS.

    python serializers.py URL USER_INFO CA_FILE
"""

import json
import sys
from datetime import datetime, timezone
from decimal import Decimal
from pathlib import Path

REQUIREMENTS = ("confluent-kafka[avro,json,protobuf]", "grpcio-tools")

PROTO_FILES = {
    "shop/customer.proto": 'syntax = "proto3"; package shop; message Customer { string name = 1; }',
    "shop/order.proto": """
        syntax = "proto3";
        package shop;
        import "google/protobuf/timestamp.proto";
        import "shop/customer.proto";
        message Unused {}
        message Events {
          message Order {
            int64 id = 1;
            Customer customer = 2;
            State state = 3;
            map<string, int32> items = 4;
            google.protobuf.Timestamp placed_at = 5;
          }
          enum State { NEW = 0; SHIPPED = 1; }
        }""",
}
AVRO_CUSTOMER = {"type": "record", "name": "shop.Customer", "fields": [{"name": "name", "type": "string"}]}
AVRO_ORDER = {
    "type": "record",
    "name": "shop.Order",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "customer", "type": ["null", "shop.Customer"], "default": None},
        {"name": "state", "type": {"type": "enum", "name": "State", "symbols": ["NEW", "SHIPPED"]}},
        {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}},
    ],
}


def main(url, user_info, ca_file):
    import grpc_tools.protoc
    from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
    from confluent_kafka.schema_registry.avro import AvroSerializer
    from confluent_kafka.schema_registry.json_schema import JSONSerializer
    from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
    from confluent_kafka.serialization import SerializationContext

    Path("shop").mkdir()
    for name, text in PROTO_FILES.items():
        Path(name).write_text(text)
    well_known = Path(grpc_tools.__file__).parent / "_proto"
    assert grpc_tools.protoc.main(["protoc", "-I.", f"-I{well_known}", "--python_out=.", *PROTO_FILES]) == 0
    sys.path.insert(0, ".")
    from shop.order_pb2 import Events

    client = SchemaRegistryClient({"url": url, "basic.auth.user.info": user_info, "ssl.ca.location": ca_file})
    client.register_schema("customer", Schema(json.dumps(AVRO_CUSTOMER), "AVRO"))
    avro_order = Schema(json.dumps(AVRO_ORDER), "AVRO", [SchemaReference("shop.Customer", "customer", 1)])
    order = {"id": 1017, "customer": {"name": "Zoë Müller"}, "state": "SHIPPED"}
    placed_at = datetime(2026, 1, 31, 14, tzinfo=timezone.utc)
    values = {
        "key": (AvroSerializer(client, '"long"'), 1017),
        "avro": (AvroSerializer(client, avro_order), order | {"total": Decimal("19.50")}),
        "protobuf": (
            ProtobufSerializer(Events.Order, client),
            Events.Order(**order, items={"A-17": 2}, placed_at=placed_at),
        ),
        "json": (JSONSerializer('{"title": "Order", "type": "object"}', client), order),
    }
    encoded = {name: encode(value, SerializationContext(name, "value")) for name, (encode, value) in values.items()}
    print(json.dumps({name: data.hex() for name, data in encoded.items()}))


if __name__ == "__main__":
    main(*sys.argv[1:])
