//! Conformance cases for tasks, timers and randomness.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sakia_io::{
    Instant, ShardSpec, Signal, TaskPriority, blocking, fill_random, in_shard, now, oneshot, random_u64, sleep,
    sleep_until, spawn, timeout, wall_clock_ms, yield_now, yield_to_io,
};

use crate::conformance::test_env::TestEnv;

pub async fn tasks_run_in_the_order_they_were_spawned(_test_env: TestEnv) {
    let order = Rc::new(RefCell::new(Vec::new()));
    let tasks: Vec<_> = (0..10)
        .map(|number| {
            let order = Rc::clone(&order);
            spawn(TaskPriority::Foreground, async move {
                order.borrow_mut().push(number);
                yield_now().await;
                order.borrow_mut().push(number + 10);
                number
            })
        })
        .collect();
    let mut results = Vec::new();
    for task in tasks {
        results.push(task.await);
    }
    assert_eq!(results, (0..10).collect::<Vec<_>>());
    assert_eq!(*order.borrow(), (0..20).collect::<Vec<_>>());
}

pub async fn yield_to_io_resumes_one_task_per_tick(_test_env: TestEnv) {
    let order = Rc::new(RefCell::new(String::new()));
    let bulk = |name: char| {
        let order = Rc::clone(&order);
        spawn(TaskPriority::Foreground, async move {
            for _ in 0..2 {
                yield_to_io().await;
                order.borrow_mut().push(name);
                // Simulate other work that becomes ready during a step.
                let order = Rc::clone(&order);
                spawn(TaskPriority::Foreground, async move { order.borrow_mut().push('.') }).detach();
            }
        })
    };
    let [gone, tasks @ ..] = ['x', 'a', 'b', 'c'].map(bulk);
    yield_now().await;
    drop(gone);
    for task in tasks {
        task.await;
    }
    assert_eq!(*order.borrow(), "a.b.c.a.b.c.");
}

pub async fn background_tasks_get_their_share(_test_env: TestEnv) {
    let background = Rc::new(Cell::new(0_u32));
    let counter = Rc::clone(&background);
    let busy = spawn(TaskPriority::Background, async move {
        loop {
            counter.set(counter.get() + 1);
            yield_now().await;
        }
    });
    for _ in 0..800 {
        yield_now().await;
    }
    let share = background.get();
    assert!((50..=200).contains(&share), "background task ran {share} times during 800 foreground polls");
    drop(busy);
}

pub async fn dropped_task_is_cancelled(_test_env: TestEnv) {
    let kept = Rc::new(());
    let held = Rc::clone(&kept);
    let task = spawn(TaskPriority::Foreground, async move {
        sleep(Duration::from_secs(3600)).await;
        drop(held);
    });
    yield_now().await;
    drop(task);
    yield_now().await;
    assert_eq!(Rc::strong_count(&kept), 1, "the task's future must be dropped");
    let never = spawn(TaskPriority::Foreground, sleep(Duration::from_secs(3600)));
    assert_eq!(never.cancel().await, None);
    let done = spawn(TaskPriority::Foreground, async { 7 });
    yield_now().await;
    assert!(done.is_finished());
    assert_eq!(done.cancel().await, Some(7));
}

pub async fn detached_task_keeps_running(_test_env: TestEnv) {
    assert!(in_shard());
    let signal = Signal::new();
    let raised = signal.clone();
    spawn(TaskPriority::Background, async move {
        sleep(Duration::from_millis(2)).await;
        raised.raise();
    })
    .detach();
    signal.wait().await;
}

pub async fn sleeps_end_in_order_of_their_deadlines(_test_env: TestEnv) {
    let started = now();
    let order = Rc::new(RefCell::new(Vec::new()));
    let tasks: Vec<_> = [30, 10, 20, 0]
        .map(|millis| {
            let order = Rc::clone(&order);
            spawn(TaskPriority::Foreground, async move {
                sleep_until(started + Duration::from_millis(millis)).await;
                assert!(now() - started >= Duration::from_millis(millis), "sleep completed early");
                order.borrow_mut().push(millis);
            })
        })
        .into();
    for task in tasks {
        task.await;
    }
    assert_eq!(*order.borrow(), [0, 10, 20, 30]);
    sleep_until(Instant::START).await;
    assert!(wall_clock_ms() > 1_000_000_000_000);
}

pub async fn dropped_sleep_removes_timer(_test_env: TestEnv) {
    for _ in 0..1000 {
        let mut long = Box::pin(sleep(Duration::from_secs(3600)));
        assert!(timeout(Duration::ZERO, &mut long).await.is_err());
        drop(long);
    }
    let started = now();
    sleep(Duration::from_millis(1)).await;
    assert!(now() - started < Duration::from_secs(30));
}

pub async fn timeout_cancels_future_unless_ready(_test_env: TestEnv) {
    let kept = Rc::new(());
    let held = Rc::clone(&kept);
    let late = timeout(Duration::from_millis(3), async move {
        sleep(Duration::from_secs(3600)).await;
        drop(held);
    });
    assert!(late.await.is_err());
    assert_eq!(Rc::strong_count(&kept), 1);
    assert_eq!(timeout(Duration::ZERO, async { 5 }).await, Ok(5));
    assert_eq!(timeout(Duration::from_secs(3600), async { 6 }).await, Ok(6));
}

pub async fn busy_task_does_not_starve_timers(_test_env: TestEnv) {
    let busy = spawn(TaskPriority::Foreground, async {
        loop {
            yield_now().await;
            // Sleep as well as yield, so that the simulated clock advances.
            sleep(Duration::from_nanos(1)).await;
        }
    });
    let started = now();
    sleep(Duration::from_millis(10)).await;
    assert!(now() - started < Duration::from_secs(10));
    drop(busy);
}

pub async fn blocking_calls_return_their_result(_test_env: TestEnv) {
    let tasks: Vec<_> =
        (0..20_u64).map(|number| spawn(TaskPriority::Foreground, blocking(move || number * number))).collect();
    let mut sum = 0;
    for task in tasks {
        sum += task.await;
    }
    assert_eq!(sum, 2470);
    let ran = Arc::new(AtomicU64::new(0));
    let runs = Arc::clone(&ran);
    let dropped = spawn(TaskPriority::Foreground, blocking(move || runs.fetch_add(1, Ordering::SeqCst)));
    yield_now().await;
    drop(dropped);
    while ran.load(Ordering::SeqCst) == 0 {
        sleep(Duration::from_millis(1)).await;
    }
}

pub async fn random_bytes_differ(_test_env: TestEnv) {
    let mut bytes = [0; 2000];
    fill_random(&mut bytes);
    assert!(bytes.chunks(50).all(|part| part.iter().any(|byte| *byte != part[0])));
    assert_ne!(random_u64(), random_u64());
}

pub async fn tasks_are_dropped_when_their_shard_ends(test_env: TestEnv) {
    struct SendOnDrop(Option<sakia_io::OneshotSender<&'static str>>);
    impl Drop for SendOnDrop {
        fn drop(&mut self) {
            assert!(in_shard(), "a future is dropped on its shard");
            self.0.take().unwrap().send("goodbye").unwrap();
        }
    }
    let (sender, receiver) = oneshot();
    let spec = ShardSpec { name: "short".into(), cpu: None };
    let main = move || -> std::pin::Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(async move {
            let guard = SendOnDrop(Some(sender));
            spawn(TaskPriority::Foreground, async move {
                let _guard = guard;
                sleep(Duration::from_secs(3600)).await;
            })
            .detach();
            yield_now().await;
        })
    };
    let _shard = test_env.spawner.start(spec, Box::new(main)).unwrap();
    assert_eq!(receiver.await, Some("goodbye"));
}
