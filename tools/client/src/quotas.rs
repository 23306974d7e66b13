//! Lists and changes client quotas (KIP-546).

use std::collections::BTreeMap;

use sakia_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlteredEntity, QuotaAlteration, QuotaOperation,
};
use sakia_protocol::messages::describe_client_quotas::DescribeClientQuotasRequest;

use crate::{Client, ClientError, check};

/// The name for each entity type (`user`, `client-id` or `ip`) of a quota. `None` is the default entity of its type.
pub type ClientQuotaEntity = BTreeMap<String, Option<String>>;

impl Client {
    /// Returns the quotas of all entities, by key.
    pub fn client_quotas(&mut self) -> Result<BTreeMap<ClientQuotaEntity, BTreeMap<String, f64>>, ClientError> {
        let response = self.call(&DescribeClientQuotasRequest { components: Vec::new(), strict: false })?;
        check(response.error_code, "listing quotas", response.error_message.as_deref())?;
        let entries = response.entries.into_iter().flatten().map(|entry| {
            let entity = entry.entity.into_iter().map(|part| (part.entity_type, part.entity_name));
            (entity.collect(), entry.values.into_iter().map(|quota| (quota.key, quota.value)).collect())
        });
        Ok(entries.collect())
    }

    /// Sets quotas of an entity by key, and removes those whose value is `None`.
    pub fn alter_client_quotas(
        &mut self,
        entity: &ClientQuotaEntity,
        changes: &[(&str, Option<f64>)],
    ) -> Result<(), ClientError> {
        let entity = entity
            .iter()
            .map(|(entity_type, name)| AlteredEntity { entity_type: entity_type.clone(), entity_name: name.clone() });
        let operations = changes.iter().map(|(key, value)| QuotaOperation {
            key: (*key).to_owned(),
            value: value.unwrap_or_default(),
            remove: value.is_none(),
        });
        let entries = vec![QuotaAlteration { entity: entity.collect(), ops: operations.collect() }];
        for result in self.call(&AlterClientQuotasRequest { entries, validate_only: false })?.entries {
            check(result.error_code, "changing quotas", result.error_message.as_deref())?;
        }
        Ok(())
    }
}
