"""A Kafka client on raw sockets that can also send malformed requests.

It is written by hand from Kafka's protocol documentation and shares nothing with Sakia's generated codec, so that a
mistake in the broker's tables cannot cancel itself out.
"""
