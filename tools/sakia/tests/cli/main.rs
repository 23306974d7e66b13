//! Tests of the `sakia` command line and of the generated documentation.

mod cost_model;
mod dev_errors;
mod documented_configs;
mod generated_docs;
mod schemas;
mod selftest;
mod server_errors;
mod tool_errors;
