//! The filter with which DescribeAcls and DeleteAcls select ACLs.

use sakia_metadata::acl::{AclBinding, AclOperation, Acls, PatternType, Permission, ResourceType, WILDCARD};

/// The code that matches every resource type, pattern type, operation or permission.
pub(super) const ANY: i8 = 1;

/// The pattern type that selects all ACLs which apply to a resource name, including wildcards and prefixes.
pub(super) const MATCH: i8 = 2;

/// A filter with the codes of the Kafka protocol. A name of `None` matches all names, and an unknown code nothing.
#[derive(Clone, Copy)]
pub(super) struct AclFilter<'a> {
    pub(super) resource_type: i8,
    pub(super) resource_name: Option<&'a str>,
    pub(super) pattern_type: i8,
    pub(super) principal: Option<&'a str>,
    pub(super) host: Option<&'a str>,
    pub(super) operation: i8,
    pub(super) permission: i8,
}

impl<'a> AclFilter<'a> {
    pub(super) fn has_known_pattern(&self) -> bool {
        (self.resource_type == ANY || ResourceType::from_code(self.resource_type).is_some())
            && (matches!(self.pattern_type, ANY | MATCH) || PatternType::from_code(self.pattern_type).is_some())
    }

    pub(super) fn has_known_entry(&self) -> bool {
        (self.operation == ANY || AclOperation::from_code(self.operation).is_some())
            && (self.permission == ANY || Permission::from_code(self.permission).is_some())
    }

    /// Returns the matching ACLs in order. A filter for one resource reads only the ACLs of that resource.
    pub(super) fn select(self, acls: &'a Acls) -> impl Iterator<Item = &'a AclBinding> {
        let resource = if self.pattern_type == MATCH {
            None
        } else {
            ResourceType::from_code(self.resource_type).zip(self.resource_name)
        };
        let candidates = match resource {
            Some((resource_type, name)) => acls.range(AclBinding::first_of(resource_type, name)..),
            None => acls.range::<AclBinding, _>(..),
        };
        candidates
            .take_while(move |acl| resource.is_none_or(|it| it == (acl.resource_type, acl.resource_name.as_str())))
            .filter(move |acl| self.matches(acl))
    }

    fn matches(&self, acl: &AclBinding) -> bool {
        let is = |filter: i8, code: i8| filter == ANY || filter == code;
        let has_name = |name: &str| match (self.pattern_type, acl.pattern_type) {
            (MATCH, PatternType::Literal) => acl.resource_name == name || acl.resource_name == WILDCARD,
            (MATCH, PatternType::Prefixed) => name.starts_with(&acl.resource_name),
            _ => acl.resource_name == name,
        };
        is(self.resource_type, acl.resource_type as i8)
            && (self.pattern_type == MATCH || is(self.pattern_type, acl.pattern_type as i8))
            && is(self.operation, acl.operation as i8)
            && is(self.permission, acl.permission as i8)
            && self.resource_name.is_none_or(has_name)
            && self.principal.is_none_or(|principal| acl.principal == principal)
            && self.host.is_none_or(|host| acl.host == host)
    }
}

#[cfg(test)]
mod tests {
    use PatternType::{Literal, Prefixed};

    use super::*;

    #[test]
    fn only_match_selects_wildcards_and_prefixes() {
        let patterns = [("*", Literal), ("or", Literal), ("or", Prefixed), ("orders", Literal), ("orders", Prefixed)];
        let topic =
            |(name, pattern_type)| AclBinding { pattern_type, ..AclBinding::first_of(ResourceType::Topic, name) };
        let mut acls: Acls = patterns.into_iter().chain([("orders2", Prefixed)]).map(topic).collect();
        acls.insert(AclBinding::first_of(ResourceType::Group, "orders"));
        let select = |pattern_type| {
            let filter = AclFilter {
                resource_type: ResourceType::Topic as i8,
                resource_name: Some("orders"),
                pattern_type,
                principal: None,
                host: None,
                operation: ANY,
                permission: ANY,
            };
            filter.select(&acls).map(|acl| (acl.resource_name.as_str(), acl.pattern_type)).collect::<Vec<_>>()
        };
        assert_eq!(select(MATCH), [patterns[0], patterns[2], patterns[3], patterns[4]]);
        assert_eq!(select(ANY), patterns[3..]);
        assert_eq!(select(Literal as i8), [patterns[3]]);
        assert_eq!(select(Prefixed as i8), [patterns[4]]);
        assert!(select(9).is_empty());
    }
}
