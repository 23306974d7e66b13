//! Handles Sakia's DescribeControllers, with which a broker reads this controller's configs and metrics for a client.

use std::collections::BTreeSet;

use sakia_config::{BrokerConfig, ConfigDescriber, ConfigEntry};
use sakia_io::maybe_yield;
use sakia_metrics::{Format, Registry};
use sakia_protocol::messages::describe_controllers::{
    ControllerConfig, DescribeControllersResponse, DescribedController,
};

pub(super) async fn handle(config: &BrokerConfig, registry: &Registry) -> DescribeControllersResponse {
    // A process that is also a broker has series of topics, which the client may not be allowed to describe.
    let families = registry.describe().into_iter().filter(|family| !family.labels.contains(&"topic"));
    let names: BTreeSet<&str> = families.map(|family| family.name).collect();
    let mut scrape = registry.scrape_selected(Format::Prometheus, |name| names.contains(name));
    let mut page = String::new();
    while scrape.write(&mut page) {
        maybe_yield().await;
    }
    let to_wire = |entry: ConfigEntry| ControllerConfig {
        name: entry.name.into_owned(),
        value: entry.value,
        config_source: entry.source.to_wire(),
        is_sensitive: entry.is_sensitive,
    };
    let described = DescribedController {
        node_id: config.node_id.get(),
        error_message: None,
        page: page.into(),
        configs: ConfigDescriber::new(config).broker().into_iter().map(to_wire).collect(),
    };
    DescribeControllersResponse { controllers: vec![described], ..Default::default() }
}
