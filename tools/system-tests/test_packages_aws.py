"""The CloudFormation template of docs/operations/aws.md. These checks are static, and the part `lint` runs cfn-lint."""

import re

import yaml

from support.environment import REPOSITORY

# The action that authorizes each request of the S3 client.
ACTIONS = {
    "Method::GET": "s3:GetObject",
    "Method::PUT": "s3:PutObject",
    "create_session": "s3express:CreateSession",
    "delete_object": "s3:DeleteObject",
    "delete_objects": "s3:DeleteObject",
    "list_objects_v2": "s3:ListBucket",
}


class TemplateLoader(yaml.SafeLoader):
    """Reads an intrinsic function such as `!Ref Name` as `{"Ref": "Name"}`."""


def construct_function(loader, name, node):
    is_scalar = isinstance(node, yaml.ScalarNode)
    return {name: loader.construct_scalar(node) if is_scalar else loader.construct_sequence(node, deep=True)}


TemplateLoader.add_multi_constructor("!", construct_function)
RESOURCES = yaml.load((REPOSITORY / "tools/packages/aws/buckets.yaml").read_text(), TemplateLoader)["Resources"]


def properties_of(kind):
    return {name: resource["Properties"] for name, resource in RESOURCES.items() if resource["Type"] == kind}


def test_every_bucket_denies_only_object_access_that_bypasses_its_gateway_endpoint():
    for namespace, kind, actions in [
        ("S3", "Bucket", ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"]),
        ("S3Express", "DirectoryBucket", ["s3express:CreateSession"]),
    ]:
        buckets = properties_of(f"AWS::{namespace}::{kind}")
        policies = properties_of(f"AWS::{namespace}::BucketPolicy").values()
        assert buckets and [policy["Bucket"]["Ref"] for policy in policies] == list(buckets)
        for policy in policies:
            bucket = policy["Bucket"]["Ref"]
            assert not {"VersioningConfiguration", "LifecycleConfiguration"} & set(buckets[bucket])
            (statement,) = policy["PolicyDocument"]["Statement"]
            assert (statement["Effect"], statement["Principal"], statement["Action"]) == ("Deny", "*", actions)
            assert f"{bucket}.Arn" in str(statement["Resource"])
            _, created, _ = statement["Condition"]["StringNotEquals"]["aws:SourceVpce"]["If"]
            endpoint = RESOURCES[created["Ref"]]["Properties"]
            assert endpoint["VpcEndpointType"] == "Gateway"
            assert endpoint["ServiceName"]["Sub"].endswith(f".{namespace.lower()}")


def test_role_allows_exactly_the_requests_of_the_client():
    files = (REPOSITORY / "remote/store/src/s3").glob("*.rs")
    source = "".join(path.read_text().split("#[cfg(test)]")[0] for path in files)
    requests = re.findall(r"Method::[A-Z]+", source)
    requests += re.findall(r"self\s*\.(?:client|sdk)\s*\.(?!clone|config)(\w+)\(\)", source)
    (policy,) = RESOURCES["BrokerRole"]["Properties"]["Policies"]
    allowed = {action for statement in policy["PolicyDocument"]["Statement"] for action in statement["Action"]}
    assert allowed == {ACTIONS[request] for request in requests}
