//! Handles ListConfigResources, which lists the resources whose configs can be described (KIP-1142).

use sakia_config::ResourceType;
use sakia_metadata::Image;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::list_config_resources::{
    ConfigResource, ListConfigResourcesRequest, ListConfigResourcesResponse,
};

use super::{ApiContext, ENTRY_BYTES};

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    body: ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    // Version 0 has no list of types, and returns only client metrics subscriptions.
    let types =
        if request.api_version == 0 { vec![ResourceType::ClientMetrics.to_wire()] } else { body.resource_types };
    let resources = context.replicas.with_image(|image| image.topics().len() + image.configs.len());
    request.reserve_memory(resources * ENTRY_BYTES).await;
    let image = context.replicas.metadata().snapshot();
    request.run_sized(move || list(&image, &types)).await
}

/// Lists the resources of the given types, or of all types if none is given.
fn list(image: &Image, types: &[i8]) -> ListConfigResourcesResponse {
    if types.iter().any(|id| ResourceType::from_wire(*id).is_none()) {
        return ListConfigResourcesResponse { error_code: ErrorCode::UnsupportedVersion.code(), ..Default::default() };
    }
    let selected = ResourceType::ALL.into_iter().filter(|it| types.is_empty() || types.contains(&it.to_wire()));
    let resources = selected.flat_map(|selected| {
        let resource = move |resource_name| ConfigResource { resource_name, resource_type: selected.to_wire() };
        names(image, selected).into_iter().map(resource)
    });
    ListConfigResourcesResponse { config_resources: resources.collect(), ..Default::default() }
}

fn names(image: &Image, resource_type: ResourceType) -> Vec<String> {
    match resource_type {
        ResourceType::Topic => image.topics_by_name().map(|topic| topic.name.clone()).collect(),
        ResourceType::Broker | ResourceType::BrokerLogger => {
            image.brokers.iter().filter(|(_, broker)| !broker.is_fenced()).map(|(id, _)| id.to_string()).collect()
        }
        ResourceType::ClientMetrics => Vec::new(),
        ResourceType::Group => image.configured_groups().map(|(group_id, _)| group_id.to_owned()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use sakia_metadata::image::{self, BrokerImage, BrokerState};
    use sakia_protocol::ids::{BrokerEpoch, BrokerId};

    use super::*;

    #[test]
    fn lists_unfenced_brokers_and_configured_groups_of_the_requested_types() {
        let mut image = Image::default();
        image.brokers.insert(BrokerId::new(1), BrokerImage::new(BrokerEpoch::new(1), BrokerState::Active));
        image.brokers.insert(BrokerId::new(2), BrokerImage::new(BrokerEpoch::new(1), BrokerState::Fenced));
        image.configs.insert(image::ConfigResource::Group("g".to_owned()), [("a".into(), "b".into())].into());
        let listed = |types: &[i8]| {
            let resources = list(&image, types).config_resources.into_iter();
            resources.map(|it| format!("{}:{}", it.resource_type, it.resource_name)).collect::<Vec<_>>()
        };
        assert_eq!(listed(&[]), ["32:g", "8:1", "4:1"]);
        assert_eq!(listed(&[4, 16, 4]), ["4:1"]);
        assert_eq!(list(&image, &[4, 1]).error_code, ErrorCode::UnsupportedVersion.code());
    }
}
