//! Changes ACLs, SCRAM credentials and client quotas within their limits. The proposer has validated each entry.

use std::collections::BTreeSet;

use sakia_metadata::acl::AclBinding;
use sakia_metadata::client_quota::{QuotaChange, QuotaEntity};
use sakia_metadata::cluster_limit::{ClusterLimit, count_security_entries};
use sakia_metadata::event::{AclsChanged, ClientQuotasChanged, Event, ScramCredentialsChanged};
use sakia_metadata::image::Image;
use sakia_metadata::scram::ScramChange;

use super::check_limit;
use crate::command::AlterAcls;
use crate::error::CommandError;
use crate::limits::SECURITY_CHANGE_BYTES_MAX;

pub(super) fn alter_acls(image: &Image, command: &AlterAcls) -> Result<Vec<Event>, CommandError> {
    check_change_size(command.deleted.iter().chain(&command.created).map(AclBinding::name_bytes))?;
    let deleted: BTreeSet<_> = command.deleted.iter().filter(|acl| image.acls.contains(*acl)).collect();
    let is_new = |acl: &&AclBinding| !image.acls.contains(*acl) || deleted.contains(acl);
    let created: BTreeSet<_> = command.created.iter().filter(is_new).collect();
    if created.is_empty() && deleted.is_empty() {
        return Ok(Vec::new());
    }
    if !created.is_empty() {
        let kept = image.acls.iter().filter(|acl| !deleted.contains(acl));
        check_total(image, kept.chain(created.iter().copied()).map(AclBinding::name_bytes))?;
    }
    let deleted = deleted.into_iter().cloned().collect();
    let created = created.into_iter().cloned().collect();
    Ok(vec![AclsChanged { deleted, created }.into()])
}

pub(super) fn alter_scram(image: &Image, changes: &[ScramChange]) -> Result<Vec<Event>, CommandError> {
    if changes.is_empty() {
        return Ok(Vec::new());
    }
    check_change_size(changes.iter().map(|change| change.user.len()))?;
    let is_new =
        |change: &&ScramChange| change.credential.is_some() && !image.scram_credentials.contains_key(&change.user);
    let added: BTreeSet<_> = changes.iter().filter(is_new).map(|change| &change.user).collect();
    if !added.is_empty() {
        check_total(image, image.scram_credentials.keys().chain(added).map(String::len))?;
    }
    Ok(vec![ScramCredentialsChanged { changes: changes.to_vec() }.into()])
}

pub(super) fn alter_quotas(image: &Image, changes: &[QuotaChange]) -> Result<Vec<Event>, CommandError> {
    if changes.is_empty() {
        return Ok(Vec::new());
    }
    check_change_size(changes.iter().map(|change| change.entity.name_bytes()))?;
    let is_new = |change: &&QuotaChange| change.value.is_some() && !image.client_quotas.contains_key(&change.entity);
    let added: BTreeSet<_> = changes.iter().filter(is_new).map(|change| &change.entity).collect();
    if !added.is_empty() {
        check_total(image, image.client_quotas.keys().chain(added).map(QuotaEntity::name_bytes))?;
    }
    Ok(vec![ClientQuotasChanged { changes: changes.to_vec() }.into()])
}

/// Checks the size of a command, given the bytes of the names in each of its entries.
fn check_change_size(name_bytes: impl Iterator<Item = usize>) -> Result<(), CommandError> {
    if name_bytes.sum::<usize>() > SECURITY_CHANGE_BYTES_MAX {
        return Err(CommandError::TooMany { resource: "bytes of names in one change", max: SECURITY_CHANGE_BYTES_MAX });
    }
    Ok(())
}

/// Checks the size of a collection after a change, given the bytes of the names in each of its entries.
fn check_total(image: &Image, name_bytes: impl Iterator<Item = usize>) -> Result<(), CommandError> {
    check_limit(image, ClusterLimit::SecurityEntries, count_security_entries(name_bytes))
}
