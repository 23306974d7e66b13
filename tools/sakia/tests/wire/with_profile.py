"""Keys of the bucket from a profile file, as the AWS tools read it: wrong ones are told, and right ones are taken while brokers run."""

import os

import with_confluent as client
from cluster import arguments, wait_for
from servers import Child, Servers

COUNT = 2_000
PROFILE = "[default]\naws_access_key_id = {}\naws_secret_access_key = {}\n"


class OfProfile(Servers):
    """No key is in the environment."""

    def variables(self, _keys):
        return {"AWS_SHARED_CREDENTIALS_FILE": self.profile, "AWS_EC2_METADATA_DISABLED": "true"}

    @property
    def profile(self):
        return os.path.join(self.data, "credentials")

    def set_keys(self, access, secret):
        """As whoever rotates keys does it: the old file or the new one, never half of it."""
        with open(self.profile + ".new", "w") as file:
            file.write(PROFILE.format(access, secret))
        os.replace(self.profile + ".new", self.profile)


def objects(cluster):
    return cluster.metric("sakia_wal_objects_total")


def main():
    options = arguments({"--port-base": {"type": int, "default": 18000}})
    port = options.port_base
    url = f"s3://sakia-wal/profile?endpoint=http://127.0.0.1:{port}"
    cluster = OfProfile(options, "profile", port, lambda _node: url)
    bucket = Child(os.path.join(options.work, "profile-bucket.log"),
                   [options.sakia, "bucket", "--data", os.path.join(options.work, "profile-bucket"), "--port", str(port)])
    try:
        cluster.set_keys("sakia", "an-old-secret")
        with cluster:
            wait_for("wrong keys are told", lambda: "SignatureDoesNotMatch" in cluster.children[1].said(), 30)
            client.create(cluster)
            client.produce(cluster, COUNT)
            assert objects(cluster) == 0, "nobody signs with these keys"
            cluster.set_keys("sakia", "sakia-secret")
            wait_for("the keys of the new file are taken", lambda: client.produce(cluster, 100) or objects(cluster) > 0, 90)
            cluster.stop()
    finally:
        bucket.kill()


if __name__ == "__main__":
    main()
