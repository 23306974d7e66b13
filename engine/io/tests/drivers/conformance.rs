//! The driver conformance suite. Each case runs on the io_uring and epoll drivers, with a real thread and a temporary
//! directory, and on the simulated driver.
//!
//! A case is an async function that takes a `TestEnv`. `conformance_tests!` generates one test per case and driver.
#![expect(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod test_env;

mod files;
mod messages;
mod streams;
mod tasks;

/// Generates an io_uring test and an epoll test for each case.
macro_rules! thread_tests {
    ($module:ident: $($case:ident)*) => {
        mod uring {
            $(#[test]
            fn $case() {
                super::test_env::on_thread(sakia_io::DriverKind::IoUring, super::$module::$case);
            })*
        }
        mod epoll {
            $(#[test]
            fn $case() {
                super::test_env::on_thread(sakia_io::DriverKind::Epoll, super::$module::$case);
            })*
        }
    };
}

/// Generates the tests of `thread_tests!` and a simulator test for each case.
macro_rules! conformance_tests {
    ($module:ident: $($case:ident)*) => {
        thread_tests!($module: $($case)*);
        mod simulated {
            $(#[test]
            fn $case() {
                super::test_env::on_simulated(super::$module::$case);
            })*
        }
    };
}

mod on_files {
    use super::{files, test_env};
    conformance_tests!(files:
        file_reads_back_written_data
        read_is_clamped_to_end_of_file
        unaligned_reads_return_exact_bytes
        truncate_shrinks_and_zero_extends
        allocate_does_not_change_size
        tail_block_is_rewritten_while_it_grows
        disjoint_writes_run_concurrently
        dropped_write_keeps_memory_until_completion
        overlapping_write_panics
        dropped_read_releases_memory
        open_without_create_requires_existing_file
        closed_file_can_be_reopened
        entries_are_listed_renamed_and_removed
        replace_file_replaces_whole_content
        disk_space_describes_the_file_system
        directory_lock_is_exclusive
        mount_mark_outlives_the_lock_but_not_the_lock_file
    );
}

mod on_streams {
    use super::{streams, test_env};
    conformance_tests!(streams:
        echo_returns_every_byte
        many_connections_echo_at_once
        kernel_collects_more_than_its_default_window
        connect_resolves_host_name
        two_listeners_share_an_address
        half_closed_stream_still_receives
        stream_moves_to_another_shard_and_back
        vectored_send_preserves_order
        dropping_last_clone_closes_stream
        connect_fails_without_listener
        cancelled_receive_releases_stream
        accept_is_cancel_safe
        receive_can_time_out
        interrupted_receive_returns_its_buffer_and_loses_nothing
        concurrent_send_is_rejected
        blocked_send_fails_when_peer_closes
        cancelled_send_releases_stream
        connect_succeeds_after_failed_and_cancelled_connects
    );
}

mod on_tasks {
    use super::{tasks, test_env};
    conformance_tests!(tasks:
        tasks_run_in_the_order_they_were_spawned
        background_tasks_get_their_share
        yield_to_io_resumes_one_task_per_tick
        dropped_task_is_cancelled
        detached_task_keeps_running
        sleeps_end_in_order_of_their_deadlines
        dropped_sleep_removes_timer
        timeout_cancels_future_unless_ready
        busy_task_does_not_starve_timers
        blocking_calls_return_their_result
        random_bytes_differ
        tasks_are_dropped_when_their_shard_ends
    );
}

mod on_messages {
    use super::{messages, test_env};
    conformance_tests!(messages:
        full_mailbox_applies_backpressure
        cancelled_send_wakes_next_sender
        mailbox_closes_when_last_sender_drops
        send_to_closed_mailbox_returns_value
        recv_many_preserves_order
        oneshot_resolves_to_value_or_none
        signal_is_latched
        shards_communicate_via_mailbox_and_oneshot
    );
}

/// Cases that need threads, which the simulator does not have.
mod on_threads {
    mod with_messages {
        use crate::conformance::{messages, test_env};
        thread_tests!(messages: os_threads_wake_shard);
    }

    mod with_files {
        use crate::conformance::{files, test_env};
        thread_tests!(files: disk_io_proceeds_while_blocking_pool_is_busy);
    }
}
