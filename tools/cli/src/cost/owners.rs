//! Formats the owners of a bill: its topics, its clients or its principals.

use sakia_admin::bill::{Bill, Charges, OwnerCost, TopicCost};
use sakia_admin::format;

use crate::output::{printable, table_with_numbers};

/// The name of the row for the costs that belong to no topic.
const CLUSTER: &str = "(cluster and deleted topics)";

const CHARGES: [&str; 5] = ["replication", "remote WAL", "client traffic", "other", "per month"];

fn cells(charges: Charges) -> [String; 5] {
    let Charges { replication, wal, client_traffic, other, total } = charges;
    [replication, wal, client_traffic, other, total].map(|amount| format::dollars(amount.per_month))
}

/// Formats rows that have these names, and their total. `rest` names a last row for the part of the bill that they lack.
pub(super) fn table<const N: usize>(
    bill: &Bill,
    names: [&str; N],
    rows: Vec<([&str; N], Charges)>,
    rest: Option<&str>,
) -> String {
    let titled = |title: &str, charges| {
        let names = (0..N).map(|column| if column == 0 { title.to_owned() } else { String::new() });
        names.chain(cells(charges)).collect::<Vec<String>>()
    };
    let rest = rest.map(|title| titled(title, bill.charges_beyond(rows.iter().map(|(_, charges)| *charges).sum())));
    let total = titled("total", bill.charges_beyond(Charges::default()));
    let rows = rows.into_iter().map(|(names, charges)| {
        let names = names.into_iter().map(|name| if name.is_empty() { "–".to_owned() } else { printable(name) });
        names.chain(cells(charges)).collect()
    });
    table_with_numbers(&[&names[..], &CHARGES].concat(), N..N + CHARGES.len(), rows.chain(rest).chain([total]))
}

/// Returns the principal, the client ID and the topic of an owner, of which the first two may be empty.
pub(super) fn names(owner: &OwnerCost) -> [&str; 3] {
    let [principal, client_id] = [&owner.principal, &owner.client_id].map(|name| name.as_deref().unwrap_or_default());
    [principal, client_id, owner.topic.as_deref().unwrap_or(CLUSTER)]
}

/// Formats the first `count` owners, and adds up the others.
pub(super) fn owner_table(bill: &Bill, owners: &[OwnerCost], count: usize) -> String {
    let rows = owners.iter().take(count).map(|owner| (names(owner), owner.charges)).collect();
    table(bill, ["principal", "client", "topic"], rows, (owners.len() > count).then_some("(others)"))
}

pub(super) fn topic_table(bill: &Bill, topics: &[TopicCost]) -> String {
    let savings: Vec<String> = topics
        .iter()
        .map(|topic| topic.saving.map_or_else(|| "unknown".to_owned(), |saving| format::dollars(saving.per_month)))
        .collect();
    let rows = topics.iter().zip(&savings).map(|(it, saving)| ([it.topic.as_str(), saving.as_str()], it.charges));
    table(bill, ["topic", "saving"], rows.collect(), Some(CLUSTER))
}
