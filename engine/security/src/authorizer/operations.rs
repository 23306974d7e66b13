//! Sets of ACL operations.

use sakia_metadata::acl::{AclOperation, ResourceType};

/// A set of operations. Each is the bit with the number of its code, as in the protocol (KIP-430).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OperationSet(u16);

impl OperationSet {
    pub const NONE: Self = Self(0);

    pub const ALL: Self = Self(u16::MAX);

    fn of(operations: &[AclOperation]) -> Self {
        Self(operations.iter().fold(0, |bits, operation| bits | (1 << *operation as u16)))
    }

    pub fn supported_by(resource_type: ResourceType) -> Self {
        use AclOperation::{
            Alter, AlterConfigs, ClusterAction, Create, CreateTokens, Delete, Describe, DescribeConfigs,
            DescribeTokens, IdempotentWrite, Read, TwoPhaseCommit, Write,
        };
        Self::of(match resource_type {
            ResourceType::Topic => &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs],
            ResourceType::Group => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            ResourceType::Cluster => {
                &[Create, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite]
            }
            ResourceType::TransactionalId => &[Write, Describe, TwoPhaseCommit],
            ResourceType::DelegationToken => &[Describe],
            ResourceType::User => &[CreateTokens, DescribeTokens],
        })
    }

    /// Returns the operations that an ACL for `operation` names.
    pub(super) fn named_by(operation: AclOperation) -> Self {
        if operation == AclOperation::All { Self::ALL } else { Self::of(&[operation]) }
    }

    /// Returns the operations that an ACL permits if it allows `operation`. A denial implies nothing.
    pub(super) fn implied_by(operation: AclOperation) -> Self {
        match operation {
            AclOperation::Read | AclOperation::Write | AclOperation::Delete | AclOperation::Alter => {
                Self::of(&[operation, AclOperation::Describe])
            }
            AclOperation::AlterConfigs => Self::of(&[operation, AclOperation::DescribeConfigs]),
            _ => Self::named_by(operation),
        }
    }

    pub fn contains(self, operation: AclOperation) -> bool {
        self.0 & (1 << operation as u16) != 0
    }

    /// Returns the value of an `authorized_operations` field for a resource of the given type.
    pub fn to_wire(self, resource_type: ResourceType) -> i32 {
        i32::from(self.0 & Self::supported_by(resource_type).0)
    }

    pub(super) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(super) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}
