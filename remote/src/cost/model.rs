//! Estimates the monthly cost of one broker with cross-zone replication and with replication through the remote WAL.
//!
//! This is a model of a hypothetical workload; a running broker counts its actual usage instead. [`KIP_LOAD`] at
//! [`KIP_PRICES`] reproduces the cost table of KIP-1176 to the dollar. That table omits GET requests and transfer
//! charges, which were zero for objects below 512 KB at the time.
use std::borrow::Cow;

use super::{MONTH_SECONDS, Prices};

const HOURS: f64 = MONTH_SECONDS / 3600.0;

/// The produce workload of one broker as a leader, and its retention times.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Workload {
    /// GiB of records produced per hour.
    pub records_gib_hour: f64,
    /// The number of followers in other zones.
    pub followers: u32,
    /// WAL objects uploaded per second.
    pub puts_second: f64,
    /// The compression ratio of records in WAL objects. 1 means no compression.
    pub compression_ratio: f64,
    /// Local disk retention with cross-zone replication, in hours.
    pub disk_hours_classic: f64,
    /// Local disk retention with the remote WAL, in hours.
    pub disk_hours: f64,
    /// The retention of WAL objects, in hours.
    pub bucket_hours: f64,
}

/// Instance and disk prices, in US dollars.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct MachinePrices {
    /// The instance price per hour.
    pub instance_hour: f64,
    /// The disk price per GiB-month.
    pub disk_gib_month: f64,
}

/// The workload of the KIP-1176 table: 30 MB/s, one object every 10 ms, and one follower in another zone.
pub const KIP_LOAD: Workload = Workload {
    records_gib_hour: 112.0,
    followers: 1,
    puts_second: 100.0,
    compression_ratio: 1.0,
    disk_hours_classic: 24.0,
    disk_hours: 12.0,
    bucket_hours: 1.0,
};

/// On-demand prices of an i3en.2xlarge instance with gp3 volumes in us-east-1.
pub const KIP_MACHINE: MachinePrices = MachinePrices { instance_hour: 0.904, disk_gib_month: 0.08 };

/// S3 Express One Zone prices as used in the KIP-1176 table, which counts only PUT requests and storage.
pub const KIP_PRICES: Prices = Prices {
    source: Cow::Borrowed("S3 Express One Zone us-east-1, PUTs and storage only, KIP-1176, 2023-11"),
    puts_1000: 0.0025,
    gets_1000: 0.0,
    written_gib: 0.0,
    read_gib: 0.0,
    storage_gib_month: 0.16,
    cross_zone_gib: 0.02,
};

/// One line item of an estimate, in dollars per month.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LineItem {
    /// The name of the line item.
    pub name: &'static str,
    /// The cost with cross-zone replication.
    pub classic: f64,
    /// The cost with the remote WAL.
    pub object: f64,
}

/// The estimated monthly cost of one broker.
#[derive(Clone, PartialEq, Debug)]
pub struct CostEstimate {
    /// One line item per cost category.
    pub lines: Vec<LineItem>,
}

impl CostEstimate {
    /// Returns the sum of all line items.
    #[must_use]
    pub fn total(&self) -> LineItem {
        let sum = |of: fn(&LineItem) -> f64| self.lines.iter().map(of).sum();
        LineItem { name: "total", classic: sum(|line| line.classic), object: sum(|line| line.object) }
    }

    /// Returns the saving from the remote WAL as a percentage of the cost with cross-zone replication.
    #[must_use]
    pub fn saving_percent(&self) -> f64 {
        let total = self.total();
        (1.0 - total.object / total.classic) * 100.0
    }
}

/// Estimates the monthly cost of `load` at the given prices.
#[must_use]
pub fn estimate(load: &Workload, machine: &MachinePrices, prices: &Prices) -> CostEstimate {
    let followers = f64::from(load.followers);
    let records = load.records_gib_hour;
    let objects = records / load.compression_ratio;
    let puts = load.puts_second * MONTH_SECONDS / 1000.0;
    let instance = machine.instance_hour * HOURS;
    let disk = |hours: f64| hours * records * machine.disk_gib_month;
    let object = |name, object| LineItem { name, classic: 0.0, object };
    CostEstimate {
        lines: vec![
            LineItem { name: "instance", classic: instance, object: instance },
            LineItem { name: "disk", classic: disk(load.disk_hours_classic), object: disk(load.disk_hours) },
            LineItem {
                name: "record bytes between zones",
                classic: records * HOURS * followers * prices.cross_zone_gib,
                object: 0.0,
            },
            object("object storage", load.bucket_hours * objects * prices.storage_gib_month),
            object("PUT requests", puts * prices.puts_1000),
            object("GET requests", puts * followers * prices.gets_1000),
            object("bytes written to the bucket", objects * HOURS * prices.written_gib),
            object("bytes read from the bucket", objects * HOURS * followers * prices.read_gib),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cost::S3_EXPRESS_ONE_ZONE;

    fn cents(dollars: f64) -> String {
        format!("{dollars:.2}")
    }

    #[test]
    fn reproduces_kip_1176_cost_table() {
        let estimate = estimate(&KIP_LOAD, &KIP_MACHINE, &KIP_PRICES);
        let of =
            |name: &str| estimate.lines.iter().find(|line| line.name == name).copied().expect("the line item exists");
        let storage = |of: fn(&LineItem) -> f64| -> f64 {
            estimate
                .lines
                .iter()
                .filter(|line| ["instance", "disk", "object storage"].contains(&line.name))
                .map(of)
                .sum()
        };
        assert_eq!((cents(storage(|l| l.classic)), cents(storage(|l| l.object))), ("865.92".into(), "776.32".into()));
        assert_eq!(cents(of("record bytes between zones").classic), "1612.80");
        assert_eq!(cents(of("PUT requests").object), "648.00");
        let total = estimate.total();
        assert_eq!((cents(total.classic), cents(total.object)), ("2478.72".into(), "1424.32".into()));
        assert_eq!(format!("{:.1}", estimate.saving_percent()), "42.5");
    }

    #[test]
    fn current_prices_include_gets_and_transfer_charges() {
        let estimate = estimate(&KIP_LOAD, &KIP_MACHINE, &S3_EXPRESS_ONE_ZONE);
        let of =
            |name: &str| estimate.lines.iter().find(|line| line.name == name).expect("the line item exists").object;
        assert_eq!(cents(of("PUT requests")), "292.90");
        assert_eq!(cents(of("GET requests")), "7.78");
        assert_eq!(cents(of("bytes written to the bucket")), "258.05");
        assert_eq!(cents(of("bytes read from the bucket")), "48.38");
        assert_eq!(cents(of("object storage")), "12.32");
        assert_eq!(cents(estimate.total().object), "1377.82");
    }

    #[test]
    fn followers_scale_replication_costs_and_compression_scales_byte_costs() {
        let one = estimate(&KIP_LOAD, &KIP_MACHINE, &S3_EXPRESS_ONE_ZONE);
        let load = Workload { followers: 2, compression_ratio: 4.0, ..KIP_LOAD };
        let two = estimate(&load, &KIP_MACHINE, &S3_EXPRESS_ONE_ZONE);
        for (before, after) in one.lines.iter().zip(&two.lines) {
            let (classic, object) = match before.name {
                "record bytes between zones" => (2.0, 1.0),
                "GET requests" => (1.0, 2.0),
                "object storage" | "bytes written to the bucket" => (1.0, 0.25),
                "bytes read from the bucket" => (1.0, 0.5),
                _ => (1.0, 1.0),
            };
            assert!((after.classic - before.classic * classic).abs() < 1e-9, "{}", before.name);
            assert!((after.object - before.object * object).abs() < 1e-9, "{}", before.name);
        }
    }
}
