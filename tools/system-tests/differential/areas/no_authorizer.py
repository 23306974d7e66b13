"""The ACL APIs in a cluster without an authorizer."""

from differential.areas.security import acl, acl_filter
from differential.registry import Area

area = Area()


@area.scenario("DescribeAcls")
def acls_without_authorizer(session, version):
    binding = acl(session.name())
    session.call("create", "CreateAcls", version, {"creations": [binding, binding]})
    session.call("describe", "DescribeAcls", version, acl_filter(binding))
    session.call("delete", "DeleteAcls", version, {"filters": [acl_filter(binding)]})
