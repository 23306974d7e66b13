"""A cluster whose brokers reach the embedded bucket through the fault-injecting proxy."""

import collections

from support.cluster import CREDENTIALS, EmbeddedBucketCluster, s3_url
from support.proxy import Proxy
from support.replication import REQUEST_METRICS
from support.wait import eventually

# The node IDs that have a proxy port. Tests with two brokers use the last one for command-line tools.
PROXY_SOURCES = (1, 2, 4)


class ProxiedCluster(EmbeddedBucketCluster):
    def __init__(self, sandbox, config):
        # Tests examine every request that passes the proxy, so the brokers write no backups.
        super().__init__(sandbox, {"metrics.partitions.enable": "true", "backup.interval.ms": 0, **config})
        ports = {node: self.base_port + node for node in PROXY_SOURCES}
        self.proxy = sandbox.enter(Proxy(self.base_port, ports, CREDENTIALS, sandbox.seed))
        # A broker's counters restart from zero, so the requests of its earlier processes are subtracted.
        self._billed_before_start = collections.Counter()

    def proxied_url(self, node, prefix):
        return s3_url(self.proxy.ports.get(node, self.base_port), prefix)

    def wal_url(self, node):
        return self.proxied_url(node, "test")

    def start(self, node, config=None, variables=None):
        for verb in map(str.upper, REQUEST_METRICS):
            self._billed_before_start[node, verb] = self.proxy.billed[node, verb]
        return super().start(node, config, variables)

    def assert_request_counts_agree(self):
        """Asserts that the bucket, the proxy and the brokers count the same requests. Producers must be paused.

        The store bills a broker for at least the requests that got a response, and for at most those that were sent.
        """

        def check():
            ledger = self.ledger()
            for name, metric in REQUEST_METRICS.items():
                verb = name.upper()
                assert sum(ledger[name].values()) == self.proxy.forwarded[verb], verb
                for node in self.brokers:
                    billed = self.proxy.billed[node, verb] - self._billed_before_start[node, verb]
                    by_status = self.metric_by_label(metric, "status", [node])
                    sent = by_status.total()
                    assert sent - by_status["no_response"] <= billed <= sent, f"{verb} of broker {node}"

        # A broker counts a request that hangs only after it has timed out.
        eventually(check, 30)
