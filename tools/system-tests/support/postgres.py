"""Runs a PostgreSQL server for applications that need a database."""

import os
import signal
import subprocess

from support.cluster import CommandError
from support.downloads import conda_programs
from support.process import START_TIMEOUT
from support.wait import wait_for

VERSION = "18.6"

# PostgreSQL does not run as root. The capability lets another user reach a checkout in a private home directory.
AS_NOBODY = (
    "setpriv --reuid 65534 --regid 65534 --clear-groups --pdeathsig keep "
    "--securebits +no_setuid_fixup --inh-caps +dac_override --ambient-caps +dac_override"
).split()


class Postgres:
    """A server on loopback that trusts every user, and has one empty database."""

    def __init__(self, sandbox, database):
        self.programs = conda_programs("postgresql", VERSION)
        self.port = sandbox.reserve_ports()
        wrapper = AS_NOBODY if os.geteuid() == 0 else []
        data_dir = sandbox.path / "postgres"
        initdb = [self.programs / "initdb", "-D", data_dir, "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync"]
        subprocess.run([*wrapper, *initdb, "--no-locale"], check=True)
        options = ["-D", data_dir, "-h", "127.0.0.1", "-p", self.port, "-k", "", "-c", "wal_level=logical"]
        server = sandbox.spawn("postgres", [*wrapper, self.programs / "postgres", *options])
        # SIGKILL would leave the server's shared memory behind.
        sandbox.callback(server.stop, signal.SIGQUIT)
        self.database = "postgres"
        wait_for("PostgreSQL to start", lambda: self.execute("SELECT 1"), START_TIMEOUT, CommandError)
        self.execute(f"CREATE DATABASE {database}")
        self.database = database

    def execute(self, script):
        """Runs each statement in a transaction of its own, and returns the output."""
        url = f"postgresql://postgres@127.0.0.1:{self.port}/{self.database}"
        command = [self.programs / "psql", "-XAt", "-v", "ON_ERROR_STOP=1", url]
        result = subprocess.run(command, input=script, capture_output=True, text=True)
        if result.returncode != 0:
            raise CommandError(result.stderr)
        return result.stdout
