//! Tests of the object store clients against the embedded bucket and against faulty servers.

mod bad_server;
mod every_store;
mod s3_store;
