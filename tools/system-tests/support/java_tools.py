"""Runs the unmodified command-line tools of Apache Kafka.

Starting a JVM and loading Kafka's classes costs seconds of CPU, so one long-lived JVM (KafkaToolServer.java) runs the
tools' main methods. Running a Java source file requires a JDK.
"""

import select
import subprocess

from support.cluster import CommandError
from support.environment import KAFKA_LIBS, REPOSITORY, missing_prerequisite, require_program

JAVA_DIR = REPOSITORY / "tools/system-tests/java"
TOOLS_JAR = "kafka-tools-4.4.0.jar"
CONNECT_LIBS = KAFKA_LIBS / "connect"
CALL_TIMEOUT = 90
JVM = [
    "java",
    "-Xmx384m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-Dfile.encoding=UTF-8",
    "-Dstdout.encoding=UTF-8",
    f"-Dlog4j2.configurationFile={JAVA_DIR / 'log4j2.xml'}",
]
JAVA = [*JVM, "-cp", f"{KAFKA_LIBS}/*"]
JAVA_VARIABLES = {"LC_ALL": "C.UTF-8", "JAVA_TOOL_OPTIONS": ""}


def require_kafka_jars():
    for program in ("java", "javac"):
        require_program(program, "apt-get install default-jdk-headless")
    if not (KAFKA_LIBS / TOOLS_JAR).exists():
        missing_prerequisite(
            f"{TOOLS_JAR} is missing: apt-get install maven; mvn -f {JAVA_DIR / 'pom.xml'} "
            f"dependency:copy-dependencies -DoutputDirectory={KAFKA_LIBS}"
        )


def _class_name(tool):
    return tool if tool.startswith(("org.", "kafka.")) else f"org.apache.kafka.tools.{tool}"


def spawn_java(sandbox, main_class, *args, variables=None):
    """Starts a class of Apache Kafka, or a Java source file, in a JVM of its own."""
    require_kafka_jars()
    name = str(main_class).removesuffix(".java").replace("/", ".").rsplit(".", 1)[-1]
    return sandbox.spawn(name, [*JAVA, main_class, *args], JAVA_VARIABLES | (variables or {}), subprocess.DEVNULL)


def spawn_connect(sandbox, main_class, *args):
    """Starts Kafka Connect or MirrorMaker 2 from the jars that connect-pom.xml declares."""
    require_kafka_jars()
    if not any(CONNECT_LIBS.glob("connect-mirror-*.jar")):
        missing_prerequisite(
            f"Kafka Connect is missing: mvn -f {JAVA_DIR / 'connect-pom.xml'} "
            f"dependency:copy-dependencies -DoutputDirectory={CONNECT_LIBS}"
        )
    command = [*JVM, "-cp", f"{CONNECT_LIBS}/*", main_class, *args]
    return sandbox.spawn(main_class.rsplit(".", 1)[-1], command, JAVA_VARIABLES, subprocess.DEVNULL)


class KafkaTools:
    """Runs one tool at a time. A tool is named by its class, relative to `org.apache.kafka.tools` or in full."""

    def __init__(self, sandbox):
        require_kafka_jars()
        self.sandbox = sandbox
        self.call_dir = sandbox.path / "kafka-tool-call"
        self.call_dir.mkdir()
        self.server = self._start_server()

    def _start_server(self):
        command = [*JAVA, JAVA_DIR / "KafkaToolServer.java", self.call_dir]
        return self.sandbox.spawn("kafka-tools", command, JAVA_VARIABLES, stdout=subprocess.PIPE)

    def run(self, tool, *args, stdin=""):
        """Runs a tool and returns its standard output. Raises `CommandError` if its exit code is not 0."""
        if not self.server.is_running():
            self.server = self._start_server()
        (self.call_dir / "args").write_text("".join(f"{arg}\n" for arg in args), encoding="utf-8")
        (self.call_dir / "stdin").write_text(stdin, encoding="utf-8")
        pipes = self.server.popen
        pipes.stdin.write(f"{_class_name(tool)}\n".encode())
        pipes.stdin.flush()
        code = pipes.stdout.readline() if select.select([pipes.stdout], [], [], CALL_TIMEOUT)[0] else b""
        if not code:
            self.server.kill()
            raise AssertionError(f"{tool} did not finish within {CALL_TIMEOUT} s, or the JVM exited")
        stdout, stderr = ((self.call_dir / name).read_bytes().decode(errors="replace") for name in ("stdout", "stderr"))
        if int(code) != 0:
            raise CommandError(f"{tool} exited with {int(code)}: {stderr[-4000:]}\n{stdout[-1000:]}")
        return stdout

    def connected_to(self, bootstrap):
        """Returns a variant of `run` that passes `--bootstrap-server`."""
        return lambda tool, *args, stdin="": self.run(tool, "--bootstrap-server", bootstrap, *args, stdin=stdin)

    def spawn(self, tool, *args):
        """Starts a tool that runs until it is stopped, in a JVM of its own."""
        return spawn_java(self.sandbox, _class_name(tool), *args)
