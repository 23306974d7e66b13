//! Tests of the format level.

use sakia_metadata::feature::FORMAT_FEATURE;

use super::*;

fn registration_with_levels(broker: i32, min: i16, max: i16) -> RegisterBroker {
    let features = [(FORMAT_FEATURE.to_owned(), FeatureRange { min, max })].into();
    RegisterBroker { features, ..registration(broker, u8::try_from(broker).unwrap()) }
}

#[test]
fn level_is_finalized_only_if_every_broker_supports_it() {
    let mut cluster = Cluster::with_brokers(0);
    let finalize = UpdateFeatures { levels: [(FORMAT_FEATURE.to_owned(), 2)].into() };
    cluster.apply(registration_with_levels(1, 1, 2)).unwrap();
    cluster.apply(registration_with_levels(2, 1, 1)).unwrap();
    assert_eq!(cluster.apply(finalize.clone()), Err(CommandError::FormatLevelUnsupported { broker: id(2), level: 2 }));
    cluster.apply(registration_with_levels(2, 1, 2)).unwrap();
    cluster.apply(finalize).unwrap();
    assert_eq!(cluster.image.format_level(), 2);
}

#[test]
fn broker_registers_only_if_it_supports_the_finalized_level() {
    let mut cluster = Cluster::with_brokers(0);
    let unsupported = |level| Err(CommandError::FormatLevelUnsupported { broker: id(1), level });
    assert_eq!(cluster.apply(registration_with_levels(1, 2, 2)), unsupported(1));
    cluster.apply(UpdateFeatures { levels: [(FORMAT_FEATURE.to_owned(), 2)].into() }).unwrap();
    assert_eq!(cluster.apply(registration_with_levels(1, 1, 1)), unsupported(2));
    cluster.apply(registration_with_levels(1, 2, 2)).unwrap();
}
