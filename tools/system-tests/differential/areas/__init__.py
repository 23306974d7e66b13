"""The scenarios of the differential test. Every module in this directory is one area, and is found automatically."""
