"""Runs the same tasks with the Java client, franz-go, confluent-kafka and kcat.

Each client has `run(tasks)`, which runs the tasks concurrently and returns their errors. An empty string means success.
"""

import concurrent.futures
import dataclasses
import json
import select
import subprocess
import time
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from support.confluent import close_consumer
from support.environment import REPOSITORY, child_environment, require_program
from support.java_tools import JAVA, JAVA_DIR, JAVA_VARIABLES, require_kafka_jars
from support.secure_listeners import OAUTH_MODULE, SCRAM_MODULE
from support.security import PLAIN_MODULE

TIMEOUT = 90
INTERVAL_MS = 250


@dataclasses.dataclass
class Login:
    """How a client connects. It uses TLS if it has a `ca`, and SASL if it has a `mechanism`."""

    address: str
    ca: Path | None = None
    keystore: Path | None = None
    mechanism: str | None = None
    user: str | None = None
    # A password or a token.
    secret: str | None = None

    def common_config(self):
        protocol = ("SASL_" if self.mechanism else "") + ("SSL" if self.ca else "PLAINTEXT")
        config = {"bootstrap.servers": self.address, "security.protocol": protocol}
        return config | ({"sasl.mechanism": self.mechanism} if self.mechanism else {})

    def librdkafka_config(self):
        """Returns the settings of librdkafka. The callback for OAUTHBEARER exists only in confluent-kafka."""
        config = self.common_config() | {
            "ssl.ca.location": self.ca,
            "ssl.key.location": self.keystore,
            "ssl.certificate.location": self.keystore,
        }
        config = {key: str(value) for key, value in config.items() if value}
        if self.mechanism == "OAUTHBEARER":
            return config | {"oauth_cb": lambda _: (self.secret, time.time() + 600)}
        return config | ({"sasl.username": self.user, "sasl.password": self.secret} if self.mechanism else {})


@dataclasses.dataclass
class Task:
    """Produces `records` records to an empty partition, one per INTERVAL_MS, and consumes each before the next."""

    login: Login
    topic: str
    partition: int
    records: int


class _ClientProcess:
    """A process that reads a line of tasks and replies with a line of errors."""

    def __init__(self, sandbox, name, command, variables=None):
        self.process = sandbox.spawn(name, command, variables, stdout=subprocess.PIPE)

    def run(self, tasks):
        request = [
            {
                "config": self.config(task.login),
                "topic": task.topic,
                "partition": task.partition,
                "records": task.records,
                "intervalMs": INTERVAL_MS,
            }
            for task in tasks
        ]
        pipes = self.process.popen
        pipes.stdin.write(json.dumps(request, default=str).encode() + b"\n")
        pipes.stdin.flush()
        reply = pipes.stdout.readline() if select.select([pipes.stdout], [], [], TIMEOUT)[0] else b""
        assert reply, f"the client exited, or did not finish within {TIMEOUT} s"
        return json.loads(reply)


class Java(_ClientProcess):
    name = "java"

    def __init__(self, sandbox):
        require_kafka_jars()
        self.token_file = sandbox.path / "token"
        allowed = f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={self.token_file.as_uri()}"
        super().__init__(sandbox, self.name, [*JAVA, allowed, JAVA_DIR / "SecureClients.java"], JAVA_VARIABLES)

    def config(self, login):
        """Returns the settings of the Java client. Concurrent tasks must have the same token."""
        config = login.common_config() | {"auto.offset.reset": "earliest", "linger.ms": 0}
        for store, location in (("truststore", login.ca), ("keystore", login.keystore)):
            if location:
                config |= {f"ssl.{store}.type": "PEM", f"ssl.{store}.location": location}
        if login.mechanism == "OAUTHBEARER":
            self.token_file.write_text(login.secret)
            return config | {
                "sasl.jaas.config": f"{OAUTH_MODULE} required;",
                "sasl.oauthbearer.token.endpoint.url": self.token_file.as_uri(),
                "sasl.login.callback.handler.class": OAUTH_MODULE.replace("Module", "CallbackHandler"),
            }
        if login.mechanism:
            module = PLAIN_MODULE if login.mechanism == "PLAIN" else SCRAM_MODULE
            config["sasl.jaas.config"] = f'{module} required username="{login.user}" password="{login.secret}";'
        return config


class FranzGo(_ClientProcess):
    name = "franz-go"

    def __init__(self, sandbox):
        require_program("go", "install Go 1.26 or later")
        program = sandbox.path / "secureclients"
        command = ["go", "build", "-o", program, "./secureclients"]
        subprocess.run(command, cwd=REPOSITORY / "tools/system-tests/go", env=child_environment(), check=True)
        super().__init__(sandbox, self.name, [program])

    def config(self, login):
        return dataclasses.asdict(login)


class _ClientThreads:
    def run(self, tasks):
        with concurrent.futures.ThreadPoolExecutor(len(tasks)) as threads:
            return list(threads.map(self.run_task, tasks))


class ConfluentKafka(_ClientThreads):
    name = "confluent-kafka"

    def __init__(self, _sandbox):
        pass

    def run_task(self, task):
        errors = []

        def on_error(error, *_):
            if error and error.code() != KafkaError._ALL_BROKERS_DOWN:
                errors.append(f"{error.name()}: {error.str()}")

        config = task.login.librdkafka_config() | {"error_cb": on_error, "log_level": 0}
        producer, consumer = Producer(config | {"linger.ms": 0}), None
        deadline = time.monotonic() + TIMEOUT
        try:
            for index in range(task.records):
                value = str(index).encode()
                producer.produce(task.topic, value, partition=task.partition, on_delivery=on_error)
                while producer.flush(0.05) and not errors:
                    assert time.monotonic() < deadline
                if errors:
                    producer.purge()
                    break
                if consumer is None:
                    consumer = Consumer(config | {"group.id": "unused", "enable.auto.commit": False})
                    consumer.assign([TopicPartition(task.topic, task.partition, 0)])
                assert [message.value() for message in consumer.consume(1, TIMEOUT)] == [value]
                time.sleep(INTERVAL_MS / 1000)
        finally:
            if consumer is not None:
                close_consumer(consumer)
        return errors[0] if errors else ""


class Kcat(_ClientThreads):
    """Produces all records and then consumes them. It cannot send a signed token, and it does not re-authenticate."""

    name = "kcat"

    def __init__(self, _sandbox):
        require_program("kcat", "apt-get install kcat")

    def run_task(self, task):
        settings = [f"-X{key}={value}" for key, value in task.login.librdkafka_config().items()]
        command = ["kcat", *settings, "-t", task.topic, "-p", str(task.partition)]
        values = "".join(f"{index}\n" for index in range(task.records))
        for mode in (["-P"], ["-C", "-e"]):
            result = subprocess.run(command + mode, input=values, capture_output=True, text=True, timeout=TIMEOUT)
            if result.returncode != 0:
                return result.stderr or f"exit code {result.returncode}"
        assert result.stdout == values
        return ""
