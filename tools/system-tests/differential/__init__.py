"""Sends the same requests to Sakia and to Apache Kafka, and compares the responses. README.md describes its use."""
