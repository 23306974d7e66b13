#!/usr/bin/env python3
"""Writes the Grafana dashboards in this directory. Edit this file instead of the JSON files, and run it."""

import json
from pathlib import Path

DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
GRID_COLUMNS = 24
# The cost reports count a month as 720 hours.
MONTH_SECONDS = 720 * 3600
# With less client traffic, in bytes per second, a projection to a month is noise.
SAVING_TRAFFIC_MIN = 32 * 1024
CONTROLLER = "kafka_controller_kafkacontroller_"
REPLICAS = "kafka_server_replicamanager_"
TOPICS = "kafka_server_brokertopicmetrics_"


def cluster(metric, *matchers):
    """Selects a metric of all nodes, whichever nodes the user has chosen."""
    return metric + "{" + ",".join(['job="$job"', *matchers]) + "}"


def nodes(metric, *matchers):
    """Selects a metric of the chosen nodes."""
    return cluster(metric, 'instance=~"$instance"', *matchers)


def total(selector, by=None):
    return f"sum by ({by}) ({selector})" if by else f"sum({selector})"


def rate(metric, *matchers, by=None):
    return total(f"rate({nodes(metric, *matchers)}[$__rate_interval])", by)


def per_month(metric, by=None):
    return f"{rate(metric, by=by)} * {MONTH_SECONDS}"


def percentiles(histogram, *matchers):
    buckets = rate(f"{histogram}_bucket", *matchers, by="le")
    return {f"p{percent}": f"histogram_quantile({percent / 100}, {buckets})" for percent in (50, 99)}


def of_active_controller(metric):
    is_active = cluster(CONTROLLER + "activecontrollercount") + " == 1"
    return f"max({cluster(CONTROLLER + metric)} and on (instance) {is_active})"


def panel(kind, title, description, queries, defaults, options):
    targets = [
        {"refId": chr(ord("A") + index), "expr": query, "legendFormat": legend, "instant": kind == "stat"}
        for index, (legend, query) in enumerate(queries.items())
    ]
    return {
        "type": kind,
        "title": title,
        "description": description,
        "datasource": DATASOURCE,
        "targets": targets,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": options,
    }


def stat(title, description, query, unit="short", colors=("text",), limit=1, missing="Unknown"):
    """A single number. With two colors, it has the second one from `limit` upward."""
    steps = [{"color": color, "value": value} for color, value in zip(colors, (None, limit))]
    defaults = {"unit": unit, "noValue": missing, "color": {"mode": "thresholds"}}
    defaults["thresholds"] = {"mode": "absolute", "steps": steps}
    options = {"graphMode": "none", "colorMode": "value", "reduceOptions": {"calcs": ["lastNotNull"]}}
    return panel("stat", title, description, {title: query}, defaults, options)


def chart(title, description, unit, queries, stacked=False, missing="No data"):
    """A time series. `queries` maps legends to queries."""
    style = {"fillOpacity": 30 if stacked else 8, "showPoints": "never", "axisSoftMin": 0}
    style["stacking"] = {"mode": "normal" if stacked else "none"}
    defaults = {"unit": unit, "noValue": missing, "color": {"mode": "palette-classic"}, "custom": style}
    return panel("timeseries", title, description, queries, defaults, {"tooltip": {"mode": "multi", "sort": "desc"}})


def saving():
    """The saving per month. It has no value with little traffic, or while brokers do not know followers' zones."""
    difference = f"{per_month('sakia_cost_avoided_dollars_total')} - {per_month('sakia_cost_wal_dollars_total')}"
    unknown = rate("sakia_wal_replicated_bytes_total", 'zone="unknown"')
    traffic = rate("sakia_client_bytes_total")
    return f"({difference}) and on () {traffic} >= {SAVING_TRAFFIC_MIN} unless on () {unknown} > 0"


def saving_stat():
    description = (
        "Avoided cross-zone traffic less the cost of the remote WAL, if the recent rate lasted for a month. It is "
        "not the console's average since the brokers started. It is unknown without broker.rack, and below "
        f"{SAVING_TRAFFIC_MIN // 1024} KiB/s of client traffic."
    )
    return stat("Monthly saving at recent rate", description, saving(), "currencyUSD", ("orange", "green"), 0)


def overview():
    def problems(title, description, query, color):
        return stat(title, description, query, colors=("green", color))

    latency = "kafka_network_requestmetrics_totaltime_seconds"
    errors = rate("kafka_network_requestmetrics_errors_total", 'error!="NONE"', by="error")
    return [
        [
            stat("Active brokers", "Brokers that are not fenced.", of_active_controller("activebrokercount")),
            problems("Fenced brokers", "Brokers that are down.", of_active_controller("fencedbrokercount"), "orange"),
            stat("Partitions", "Including internal topics.", of_active_controller("globalpartitioncount"), "none"),
            problems("Offline", "Partitions without a leader.", of_active_controller("offlinepartitionscount"), "red"),
            problems(
                "Under-replicated",
                "Partitions with a replica that is not in sync.",
                total(cluster(REPLICAS + "underreplicatedpartitions")),
                "orange",
            ),
            saving_stat(),
        ],
        [
            chart(
                "Throughput",
                "Record batches from producers and to consumers.",
                "Bps",
                {"In": rate(TOPICS + "bytesin_total"), "Out": rate(TOPICS + "bytesout_total")},
            ),
            chart("Produce latency", "Includes the wait for replicas.", "s", percentiles(latency, 'request="Produce"')),
            chart(
                "Busiest topics",
                "Bytes from producers, for the ten busiest topics.",
                "Bps",
                {"{{topic}}": f"topk(10, {rate(TOPICS + 'bytesin_total', by='topic')})"},
            ),
        ],
        [
            chart(
                "Requests",
                "Produce and fetch requests.",
                "reqps",
                {
                    "{{request}}": rate(
                        "kafka_network_requestmetrics_requests_total",
                        'request=~"Produce|FetchConsumer|FetchFollower"',
                        by="request",
                    )
                },
            ),
            chart("Errors", "Error codes in responses.", "ops", {"{{error}}": errors}, missing="No errors"),
            by_node("Connections", "Open connections.", "short", "kafka_server_socket_server_metrics_connection_count"),
        ],
        [
            by_node("Leaders", "Partitions that each broker leads.", "none", REPLICAS + "leadercount"),
            by_node(
                "Follower lag",
                "The most committed records that any replica of the broker is missing.",
                "short",
                "kafka_server_replicafetchermanager_maxlag",
            ),
            by_node("Local logs", "The size of the logs on each broker's disks.", "bytes", "kafka_log_log_size"),
        ],
        [
            chart("CPU", "CPUs in use.", "short", {"{{instance}}": rate("process_cpu_seconds_total", by="instance")}),
            by_node("Memory", "Resident memory.", "bytes", "process_resident_memory_bytes"),
            by_node("Open files", "Files and sockets.", "short", "process_open_fds"),
        ],
        [
            group_lag("Consumer lag in time", "The age of the oldest record that is not committed.", "s", "seconds"),
            group_lag("Consumer lag in offsets", "Offsets that are not committed.", "short", "offsets"),
            by_node(
                "Groups without lag series",
                "Pairs of a group and a topic that are omitted, because their shard has too many.",
                "short",
                "sakia_group_lag_omitted_series",
            ),
            chart(
                "Limits",
                "The use of the ten limits that are closest to being reached, on the node where it is highest.",
                "percentunit",
                {"{{setting}}": f"topk(10, max by (setting) ({nodes('sakia_limit_usage_ratio')}))"},
            ),
        ],
    ]


def group_lag(title, description, unit, suffix):
    """Two brokers briefly export the same group when its coordinator moves."""
    query = f"topk(10, max by (group, topic) ({cluster(f'sakia_group_lag_{suffix}')}))"
    description += " It shows the ten highest values."
    return chart(title, description, unit, {"{{group}} in {{topic}}": query}, missing="No groups")


def by_node(title, description, unit, metric):
    return chart(title, description, unit, {"{{instance}}": total(nodes(metric), "instance")})


def cost_rows():
    avoided, spent = per_month("sakia_cost_avoided_dollars_total"), per_month("sakia_cost_wal_dollars_total")
    return [
        [
            saving_stat(),
            stat("Remote WAL per month", "What exists only because of the remote WAL.", spent, "currencyUSD"),
            stat(
                "Total per month",
                "Requests, storage and cross-zone traffic. Instances and disks are not included.",
                per_month("sakia_cost_dollars_total"),
                "currencyUSD",
            ),
            stat(
                "Partitions on fallback",
                "Partitions that have fallen back to direct replication.",
                total(nodes("sakia_wal_fallback_partitions")),
                colors=("green", "orange"),
            ),
        ],
        [
            chart(
                "Avoided and spent per month",
                "The remote WAL saves money while it avoids more than it costs.",
                "currencyUSD",
                {"Cross-zone traffic avoided": avoided, "Remote WAL": spent},
            ),
            chart(
                "Cost per month by cause",
                "At the prices in the brokers' configuration.",
                "currencyUSD",
                {"{{cause}}": per_month("sakia_cost_dollars_total", by="cause") + " > 0"},
                stacked=True,
            ),
            chart(
                "Replication path",
                "Record bytes that followers received.",
                "Bps",
                {
                    "Remote WAL": rate("kafka_server_remote_wal_fetch_bytes_total"),
                    "Direct": rate(TOPICS + "replicationbytesin_total"),
                },
            ),
        ],
    ]


def remote_wal():
    wal = "kafka_server_remote_wal_"
    object_size = f"{rate('sakia_wal_object_bytes_total')} / {rate('sakia_wal_objects_total')}"
    return [
        *cost_rows(),
        [
            chart("PUT latency", "Uploads of WAL objects.", "s", percentiles(wal + "put_seconds")),
            chart("GET latency", "Downloads of WAL objects.", "s", percentiles(wal + "get_seconds")),
            chart(
                "Time until uploaded",
                "Far above the PUT latency, objects are waiting for their upload.",
                "s",
                percentiles("sakia_wal_publish_age_seconds"),
            ),
        ],
        [
            chart(
                "Bucket requests",
                "By HTTP status, including retries.",
                "reqps",
                {
                    "PUT {{status}}": rate(wal + "put_requests_total", by="status") + " > 0",
                    "GET {{status}}": rate(wal + "get_requests_total", by="status") + " > 0",
                },
            ),
            chart("Mean object size", "Larger objects cost less per byte.", "bytes", {"Size": object_size}),
            chart(
                "Fallbacks by reason",
                "Switches from the remote WAL to direct replication.",
                "ops",
                {"{{reason}}": rate("sakia_wal_fallbacks_total", by="reason")},
                missing="No fallbacks",
            ),
        ],
        [
            by_node("Waiting for upload", "Records in the upload queues.", "bytes", "sakia_wal_queued_bytes"),
            chart(
                "Tiered storage traffic",
                "Segments that are uploaded, and records that are read back.",
                "Bps",
                {"Uploaded": rate(TOPICS + "remotecopybytes_total"), "Read": rate(TOPICS + "remotefetchbytes_total")},
                missing="No tiered topics",
            ),
            chart(
                "Tiered storage size",
                "Stored segments, and closed segments that have yet to be uploaded.",
                "bytes",
                {
                    "Stored": total(nodes(TOPICS + "remotelogsizebytes")),
                    "Waiting": total(nodes(TOPICS + "remotecopylagbytes")),
                },
                missing="No tiered topics",
            ),
        ],
    ]


def shards():
    legend, by = "{{instance}} shard {{shard}}", "instance, shard"

    def counter(title, description, unit, metric, *matchers):
        return chart(title, description, unit, {legend: rate(f"sakia_shard_{metric}", *matchers, by=by)})

    def gauge(title, description, metric):
        return chart(title, description, "none", {legend: nodes(f"sakia_shard_{metric}")})

    requests = "sakia_shard_partition_requests_total"
    cross_shard = rate(requests, 'route="cross_shard"', by="instance") + " / " + rate(requests, by="instance")
    return [
        [
            counter("Busy", "Near 100%, a shard is saturated.", "percentunit", "time_seconds_total", 'state="busy"'),
            counter("CPU time", "Well below busy, a shard waits for a CPU.", "percentunit", "cpu_seconds_total"),
            counter("Waiting for a CPU", "Other threads or a CPU limit.", "percentunit", "cpu_wait_seconds_total"),
            gauge("Starved", "1 while the waits for a CPU are long enough to delay requests.", "starved"),
        ],
        [
            counter("Received", "Requests on the shard's connections.", "Bps", "received_bytes_total"),
            counter("Sent", "Responses on the shard's connections.", "Bps", "sent_bytes_total"),
            gauge("Mailbox", "The most messages that waited during a second.", "mailbox_peak_messages"),
        ],
        [
            gauge("Partitions", "Replicas that the shard owns.", "partitions"),
            gauge("Leaders", "Replicas of the shard that are leaders.", "leaders"),
            gauge("Connections", "Connections that the shard has accepted.", "connections"),
        ],
        [
            chart(
                "Cross-shard requests",
                "With N shards, it is normal for all but one in N requests to cross shards.",
                "percentunit",
                {"{{instance}}": cross_shard},
            ),
            chart(
                "Memory by pool",
                "The use of the memory budget, over all shards.",
                "bytes",
                {"{{pool}}": total(nodes("sakia_shard_memory_bytes"), "pool")},
                stacked=True,
            ),
        ],
    ]


def disks():
    legend = "{{instance}} {{log_dir}}"
    free, size = nodes("sakia_log_dir_free_bytes"), nodes("sakia_log_dir_size_bytes")

    def drive_rate(metric):
        return rate(f"sakia_drive_{metric}_total", by="instance, log_dir, operation")

    def drive(title, description, unit, query):
        return chart(title, description, unit, {legend + " {{operation}}": query}, missing="No block device")

    latency = f"{drive_rate('request_seconds')} / {drive_rate('requests')}"
    return [
        [
            chart("Free share", "Eviction begins below 15%.", "percentunit", {legend: f"{free} / {size}"}),
            chart("Free space", "On the file system of each log directory.", "bytes", {legend: free}),
            chart(
                "Evicted",
                "Local copies of tiered segments that were deleted early to free space.",
                "Bps",
                {"{{instance}}": rate("sakia_log_evicted_bytes_total", by="instance")},
            ),
        ],
        [
            drive("Drive latency", "The mean time of a request, including the kernel's queue.", "s", latency),
            drive("Drive throughput", "Of all processes that use the drive.", "Bps", drive_rate("bytes")),
            drive("Drive requests", "Of all processes that use the drive.", "iops", drive_rate("requests")),
        ],
    ]


def variable(name, label, selector, **options):
    query = f"label_values({selector}, {name})"
    # A `refresh` of 2 repeats the query when the time range changes.
    common = {"type": "query", "datasource": DATASOURCE, "refresh": 2, "sort": 1}
    return {"name": name, "label": label, "query": query, **common, **options}


def dashboard(name, title, rows):
    """Lays out the rows from top to bottom, and gives the panels of a row equal widths."""
    panels, top = [], 0
    for row in rows:
        width, height = GRID_COLUMNS // len(row), 4 if row[0]["type"] == "stat" else 8
        for column, one in enumerate(row):
            position = {"x": column * width, "y": top, "w": width, "h": height}
            panels.append({"id": len(panels) + 1, "gridPos": position, **one})
        top += height
    all_nodes = {"multi": True, "includeAll": True, "allValue": ".*", "current": {"text": "All", "value": "$__all"}}
    variables = [
        {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
        variable("job", "Cluster", "sakia_build_info"),
        variable("instance", "Node", cluster("sakia_build_info"), **all_nodes),
    ]
    return {
        "uid": f"sakia-{name}",
        "title": f"Sakia / {title}",
        "tags": ["sakia"],
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "links": [{"type": "dashboards", "tags": ["sakia"], "includeVars": True, "keepTime": True}],
        "templating": {"list": variables},
        "panels": panels,
    }


def files():
    """Returns the contents of each dashboard's file by its name."""
    dashboards = {
        "overview": ("Overview", overview()),
        "remote-wal": ("Remote WAL and cost", remote_wal()),
        "shards": ("Shards", shards()),
        "disks": ("Disks", disks()),
    }
    return {
        f"{name}.json": json.dumps(dashboard(name, title, rows), indent=2) + "\n"
        for name, (title, rows) in dashboards.items()
    }


if __name__ == "__main__":
    for file_name, text in files().items():
        (Path(__file__).parent / file_name).write_text(text)
