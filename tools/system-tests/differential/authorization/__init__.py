"""The authorization matrix: every API against every permission. ../README.md explains it."""
