//! Conformance cases for mailboxes, oneshot channels and signals: within a shard, between shards and from OS threads.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{
    Closed, OneshotSender, ShardSpec, Signal, TaskPriority, TrySendError, mailbox, oneshot, sleep, spawn, timeout,
    yield_now,
};
use usize_cast::IntoUsize;

use crate::conformance::test_env::TestEnv;

/// Yields enough times for all ready tasks of the shard to run.
async fn run_ready_tasks() {
    for _ in 0..10 {
        yield_now().await;
    }
}

pub async fn full_mailbox_applies_backpressure(_test_env: TestEnv) {
    let (sender, mut receiver) = mailbox(2);
    sender.try_send(0).unwrap();
    sender.try_send(1).unwrap();
    assert_eq!(sender.try_send(9), Err(TrySendError::Full(9)));
    assert_eq!(sender.len(), 2);
    let sent = Rc::new(Cell::new(0));
    let tasks: Vec<_> = (2..6)
        .map(|value| {
            let sender = sender.clone();
            let sent = Rc::clone(&sent);
            spawn(TaskPriority::Foreground, async move {
                sender.send(value).await.unwrap();
                sent.set(sent.get() + 1);
            })
        })
        .collect();
    run_ready_tasks().await;
    assert_eq!(sent.get(), 0, "senders must wait while the mailbox is full");
    assert_eq!(receiver.recv().await, Some(0));
    run_ready_tasks().await;
    assert_eq!(sent.get(), 1, "one free slot admits one sender");
    assert_eq!(receiver.try_recv(), Some(1));
    assert_eq!(receiver.try_recv(), Some(2));
    run_ready_tasks().await;
    for expected in 3..6 {
        assert_eq!(receiver.recv().await, Some(expected));
    }
    for task in tasks {
        task.await;
    }
    assert_eq!(receiver.try_recv(), None);
}

pub async fn cancelled_send_wakes_next_sender(_test_env: TestEnv) {
    let (sender, mut receiver) = mailbox(1);
    sender.try_send(0).unwrap();
    let mut tasks: Vec<_> = (1..4)
        .map(|value| {
            let sender = sender.clone();
            spawn(TaskPriority::Foreground, async move { sender.send(value).await })
        })
        .collect();
    yield_now().await;
    assert_eq!(receiver.recv().await, Some(0));
    // Drop the first sender after it has been woken but before it runs.
    drop(tasks.remove(0));
    assert_eq!(timeout(Duration::from_secs(10), receiver.recv()).await, Ok(Some(2)));
    assert_eq!(timeout(Duration::from_secs(10), receiver.recv()).await, Ok(Some(3)));
}

pub async fn mailbox_closes_when_last_sender_drops(_test_env: TestEnv) {
    let (sender, mut receiver) = mailbox(8);
    let other = sender.clone();
    other.try_send('a').unwrap();
    drop(sender);
    assert_eq!(receiver.recv().await, Some('a'));
    assert!(timeout(Duration::from_millis(1), receiver.recv()).await.is_err(), "one sender is left");
    let ending = spawn(TaskPriority::Foreground, async move {
        sleep(Duration::from_millis(1)).await;
        drop(other);
    });
    assert_eq!(receiver.recv().await, None);
    assert_eq!(receiver.recv_many(&mut Vec::new(), 5).await, 0);
    ending.await;
}

pub async fn send_to_closed_mailbox_returns_value(_test_env: TestEnv) {
    let (sender, receiver) = mailbox(1);
    sender.try_send(String::from("lost")).unwrap();
    let waiting = {
        let sender = sender.clone();
        spawn(TaskPriority::Foreground, async move { sender.send(String::from("b")).await })
    };
    yield_now().await;
    drop(receiver);
    assert_eq!(waiting.await, Err(Closed(String::from("b"))));
    assert_eq!(sender.try_send(String::from("c")), Err(TrySendError::Closed(String::from("c"))));
}

pub async fn recv_many_preserves_order(_test_env: TestEnv) {
    let (sender, mut receiver) = mailbox(100);
    let sending = spawn(TaskPriority::Foreground, async move {
        for value in 0..1000_u32 {
            sender.send(value).await.unwrap();
        }
    });
    let mut values = Vec::new();
    while receiver.recv_many(&mut values, 64).await > 0 {}
    assert_eq!(values, (0..1000).collect::<Vec<_>>());
    sending.await;
}

pub async fn oneshot_resolves_to_value_or_none(_test_env: TestEnv) {
    let (response_tx, response_rx) = oneshot();
    response_tx.send(5).unwrap();
    assert_eq!(response_rx.await, Some(5));
    let (response_tx, response_rx) = oneshot::<u8>();
    let dropping = spawn(TaskPriority::Foreground, async move { drop(response_tx) });
    assert_eq!(response_rx.await, None);
    dropping.await;
    let (response_tx, response_rx) = oneshot();
    drop(response_rx);
    assert_eq!(response_tx.send(6), Err(6));
}

pub async fn signal_is_latched(_test_env: TestEnv) {
    let signal = Signal::new();
    signal.raise();
    signal.raise();
    assert!(signal.is_raised());
    signal.wait().await;
    assert!(!signal.is_raised());
    assert!(timeout(Duration::from_millis(1), signal.wait()).await.is_err());
    let raising = {
        let signal = signal.clone();
        spawn(TaskPriority::Foreground, async move { signal.raise() })
    };
    signal.wait().await;
    raising.await;
}

pub async fn shards_communicate_via_mailbox_and_oneshot(test_env: TestEnv) {
    let (sender, mut receiver) = mailbox::<(u64, OneshotSender<u64>)>(4);
    let spec = ShardSpec { name: "other".into(), cpu: None };
    let main = move || -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(async move {
            while let Some((value, response_tx)) = receiver.recv().await {
                response_tx.send(value * 2).unwrap();
            }
        })
    };
    let _shard = test_env.spawner.start(spec, Box::new(main)).unwrap();
    let tasks: Vec<_> = (0..16_u64)
        .map(|task| {
            let sender = sender.clone();
            spawn(TaskPriority::Foreground, async move {
                for round in 0..200 {
                    let (response_tx, response_rx) = oneshot();
                    sender.send((task * 1000 + round, response_tx)).await.unwrap();
                    assert_eq!(response_rx.await, Some((task * 1000 + round) * 2));
                }
            })
        })
        .collect();
    for task in tasks {
        task.await;
    }
}

pub async fn os_threads_wake_shard(_test_env: TestEnv) {
    let (sender, mut receiver) = mailbox::<u64>(16);
    let threads: Vec<_> = (0..3_u64)
        .map(|thread| {
            let sender = sender.clone();
            std::thread::spawn(move || {
                for value in 0..5000 {
                    let mut message = thread * 1_000_000 + value;
                    while let Err(TrySendError::Full(back)) = sender.try_send(message) {
                        message = back;
                        std::thread::yield_now();
                    }
                }
            })
        })
        .collect();
    drop(sender);
    let mut next = [0; 3];
    while let Some(message) = receiver.recv().await {
        let thread = (message / 1_000_000).into_usize();
        assert_eq!(message % 1_000_000, next[thread], "messages must arrive in send order");
        next[thread] += 1;
    }
    assert_eq!(next, [5000; 3]);
    threads.into_iter().for_each(|thread| thread.join().unwrap());
}
