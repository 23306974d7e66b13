use super::*;

const LOAD: ClusterLoad = ClusterLoad {
    bytes_per_second: 600e6,
    partitions: 120,
    batch_bytes: 100e3,
    batches_per_request: 4,
    replicas: 3,
    consumer_groups: 1,
    has_tls: false,
    retention_seconds: 60.0,
    zones: 3,
};

/// Returns two CPUs on which each role takes 10 µs per batch and 0.4 ns per byte.
fn host() -> HostProfile {
    let batch = |bytes: f64| {
        let seconds = 1e-5 + 4e-10 * bytes;
        json!({ "bytes": bytes, "leader": seconds, "follower": seconds, "consumer": seconds })
    };
    let curve =
        |partitions: f64| json!({ "partitions_per_cpu": partitions, "batches": ([1e3, 16e3, 256e3].map(batch)) });
    let profile = json!({
        "format_version": 1,
        "started_at": "",
        "machine": { "cpu_model": "test", "cpus": 2, "memory_bytes": 1, "kernel": "" },
        "records": {},
        "curves": [curve(12.0), curve(384.0)],
        "request_seconds": 0.0,
        "tls_seconds_per_byte": 1e-9,
        "written_bytes_per_second": 6e9,
    });
    HostProfile::parse(&profile.to_string()).unwrap()
}

fn size(load: ClusterLoad, instance: Option<&str>) -> Result<Sizing, CliError> {
    Sizing::new(load, host(), instance, |cluster| Ok(cluster.instance.dollars_per_hour))
}

/// Returns the number of i4i.2xlarge instances, and what runs out first.
fn fit(load: ClusterLoad) -> (u32, Resource) {
    let sizing = size(load, Some("i4i.2xlarge")).unwrap();
    (sizing.chosen().brokers, sizing.chosen().scarcest().resource)
}

#[test]
fn each_part_of_the_workload_can_run_out_first() {
    // With a zone down, each of 4 brokers leads 150 MB/s, and sends 450 MB/s, which is 77 % of 4.7 Gbit/s.
    assert_eq!(fit(LOAD), (9, Resource::NetworkOut));
    assert_eq!(fit(ClusterLoad { bytes_per_second: 570e6, ..LOAD }), (6, Resource::NetworkOut));
    assert_eq!(fit(ClusterLoad { consumer_groups: 10, ..LOAD }), (27, Resource::NetworkOut));
    // The replicas of a day take 155.5 TB, and a broker may hold 1.406 TB.
    assert_eq!(fit(ClusterLoad { retention_seconds: 86_400.0, ..LOAD }), (111, Resource::DriveSpace));
    let on_slow_drives = |load| size(load, Some("i3en.2xlarge")).unwrap().chosen().scarcest().resource;
    assert_eq!(on_slow_drives(LOAD), Resource::DriveWrites);
    assert_eq!(fit(ClusterLoad { batch_bytes: 500.0, ..LOAD }).1, Resource::Cpu);
    assert_eq!(fit(ClusterLoad { bytes_per_second: 1e3, ..LOAD }).0, 3);
    assert_eq!(fit(ClusterLoad { bytes_per_second: 1e3, partitions: 200_000, ..LOAD }), (3, Resource::Memory));
    assert_eq!(fit(ClusterLoad { bytes_per_second: 1e3, replicas: 2, zones: 1, ..LOAD }).0, 2);
}

#[test]
fn highest_rate_on_the_measured_host_counts_every_replica_and_tls() {
    let rate = |load| highest_measured_rate(&load, &host());
    assert!((rate(LOAD).0 - 1e9).abs() < 1.0 && rate(LOAD).1 == Resource::Cpu);
    assert!((rate(ClusterLoad { has_tls: true, ..LOAD }).0 - 0.25e9).abs() < 1.0);
}

#[test]
fn cheapest_cluster_is_chosen_and_its_limits_are_named() {
    let sizing = size(ClusterLoad { partitions: 2, retention_seconds: 86_400.0, ..LOAD }, None).unwrap();
    assert!(sizing.chosen().instance.name.starts_with("i3en") && sizing.clusters.len() == INSTANCES.len());
    let text = sizing.to_text().split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(text.contains("is extrapolated") && text.contains("partitions are too few"), "{text}");
    assert!(size(ClusterLoad { retention_seconds: 1e9, ..LOAD }, None).is_err());
}

#[test]
fn rate_that_the_leaders_of_the_partitions_cannot_take_is_rejected() {
    // A leader and a consumer take 1 ns per byte, so a shard carries 750 MB/s.
    let with_partitions = |partitions| size(ClusterLoad { bytes_per_second: 5e9, partitions, ..LOAD }, None);
    assert!(with_partitions(6).is_err_and(|error| error.to_string().ends_with("at least 7")));
    assert!(with_partitions(7).is_ok());
}

#[test]
fn default_instance_is_not_priced_for_a_load_beyond_its_network() {
    assert!(check_default_instance(&LOAD, 0.904).unwrap().contains("i3en.2xlarge"));
    assert_eq!(check_default_instance(&LOAD, 5.0), None);
    assert_eq!(check_default_instance(&ClusterLoad { bytes_per_second: 30e6, ..LOAD }, 0.904), None);
}
