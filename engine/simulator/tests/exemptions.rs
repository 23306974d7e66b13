//! The exemptions of the checkers cover only the records that their cause can have affected.

use bytes::Bytes;
use sakia_io::sim::Crash;

use crate::checkers::checks;
use crate::checkers::history::Acks;
use crate::harness::SECOND;
use crate::harness::scenario::{Fault, Simulation};
use crate::harness::scenario_builder::MinIsr;
use crate::tests::coordinators::txn_scenarios::quiet;

/// Returns the end of the first partition's log on a broker's disk.
fn log_end(run: &Simulation, broker: usize) -> i64 {
    checks::read_replica_log(&run.cluster.brokers[broker], &run.partitions[0]).expect("the broker has a log").end
}

#[test]
#[should_panic(expected = "is stored on only 0 of 2 disks")]
fn disks_are_checked_again_after_a_power_loss() {
    quiet(2, MinIsr::Two).run_with_hook(1, |run| {
        run.cluster.world.run_for(SECOND);
        let end = log_end(run, 0);
        run.crash(0, Crash::PowerLoss);
        let tp = run.partitions[0].clone();
        let machine = &run.cluster.brokers[0].machine;
        assert!(run.history.lost_records.may_end_below(machine, &tp, end));
        assert!(!run.history.lost_records.may_end_below(machine, &tp, end + 1));
        let history = run.history.clone();
        let _ = run.cluster.run_client(SECOND, async move {
            // The checker looks only at a sample of the acknowledgements.
            for _ in 0..100 {
                history.on_ack(&tp, end + 1000, &[Bytes::from_static(b"unwritten:0")], Acks::All);
            }
        });
    });
}

#[test]
fn replica_that_returns_after_its_removal_is_checked_again() {
    quiet(3, MinIsr::One).partitions(1).run_with_hook(1, |run| {
        let tp = run.partitions[0].clone();
        let machine = run.cluster.brokers[2].machine.clone();
        for (target, is_exempt) in [(vec![1, 2], true), (vec![1, 2, 3], false)] {
            run.start_reassignment(&tp, Some(target));
            run.cluster.world.run_for(2 * SECOND);
            assert_eq!(run.history.lost_records.may_end_below(&machine, &tp, log_end(run, 0)), is_exempt);
        }
    });
}

#[test]
fn markers_are_exempt_only_below_the_log_end_that_a_broker_has_recovered_after_stopping_itself() {
    quiet(2, MinIsr::One).run_with_hook(1, |run| {
        run.cluster.world.run_for(SECOND);
        run.inject(&Fault::FailWrite(0));
        assert!(run.cluster.poll_until(10 * SECOND, || run.cluster.brokers[0].is_dead()));
        let end = log_end(run, 0);
        run.cluster.start_missing();
        run.cluster.world.run_for(3 * SECOND);
        assert!(0 < end && end < log_end(run, 0));
        let recovered_end = |broker| run.history.transactions.recovered_end(broker, &run.partitions[0]);
        assert_eq!([1, 2].map(recovered_end), [end, 0]);
    });
}
