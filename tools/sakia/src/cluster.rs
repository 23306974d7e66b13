//! `sakia cluster describe`: shows the cluster id and the brokers.

use clap::Subcommand;
use sakia_protocol::messages::describe_cluster::DescribeClusterRequest;
use serde_json::{Value, json};

use crate::Asking;
use crate::client::check;
use crate::failure::Failure;
use crate::output::{or_none, print, row, table};

/// Subcommands of `sakia cluster`.
#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the cluster id and the brokers
    Describe {
        #[command(flatten)]
        asking: Asking,
    },
}

pub(crate) fn run(command: ClusterCommand) -> Result<(), Failure> {
    let ClusterCommand::Describe { asking } = command;
    let mut client = asking.connect()?;
    let answer = client.ask(&DescribeClusterRequest { include_fenced_brokers: true, ..Default::default() })?;
    check(answer.error_code, "cluster", answer.error_message.as_deref())?;
    let brokers: Vec<Value> = answer
        .brokers
        .iter()
        .map(|broker| {
            json!({
                "id": broker.broker_id,
                "host": broker.host,
                "port": broker.port,
                "rack": broker.rack,
                "fenced": broker.is_fenced,
            })
        })
        .collect();
    let value = json!({ "cluster_id": answer.cluster_id, "brokers": brokers });
    print(asking.shown.form(), &value, || {
        let mut rows = vec![row([&"broker", &"address", &"zone", &"state"])];
        rows.extend(answer.brokers.iter().map(|broker| {
            let address = format!("{}:{}", broker.host, broker.port);
            let standing = if broker.is_fenced { "fenced" } else { "active" };
            row([&broker.broker_id, &address, &or_none(broker.rack.as_deref()), &standing])
        }));
        format!("cluster {}\n{}", answer.cluster_id, table(&rows))
    })
}
