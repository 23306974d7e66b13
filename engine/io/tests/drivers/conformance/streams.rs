//! Conformance cases for TCP listeners and streams.

use std::cell::Cell;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sakia_io::{Listener, ShardSpec, Stream, TaskPriority, oneshot, sleep, spawn, timeout, yield_now};

use crate::conformance::test_env::TestEnv;

async fn receive_exactly(stream: &Stream, len: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(len);
    while buffer.len() < len {
        let (received, more) = stream.recv(buffer).await;
        buffer = more;
        assert!(received.unwrap() > 0, "unexpected EOF");
    }
    buffer
}

async fn receive_to_end(stream: &Stream) -> BytesMut {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(16 << 10);
        let (received, more) = stream.recv(buffer).await;
        buffer = more;
        if received.unwrap() == 0 {
            return buffer;
        }
    }
}

async fn echo(stream: Stream) {
    loop {
        let (received, buffer) = stream.recv(BytesMut::with_capacity(64 << 10)).await;
        match received {
            Ok(0) | Err(_) => return,
            Ok(_) => stream.send(buffer.freeze()).await.unwrap(),
        }
    }
}

/// Returns a listener and the client and server ends of a connection to it.
async fn pair(test_env: &TestEnv) -> (Listener, Stream, Stream) {
    let listener = Listener::bind(test_env.address).unwrap();
    let address = listener.local_addr();
    let connect = spawn(TaskPriority::Foreground, async move {
        Stream::connect(&address.ip().to_string(), address.port()).await.unwrap()
    });
    let (server, _) = listener.accept().await.unwrap();
    (listener, connect.await, server)
}

fn bytes_of(len: usize, seed: usize) -> Bytes {
    (0..len).map(|at| u8::try_from((at * 31 + at / 251 + seed) % 256).unwrap()).collect::<Vec<_>>().into()
}

pub async fn stream_moves_to_another_shard_and_back(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    let send_later = |text: &'static str| {
        let client = client.clone();
        spawn(TaskPriority::Foreground, async move {
            sleep(Duration::from_millis(20)).await;
            client.send(text.into()).await.unwrap();
        })
    };
    // Each shard has to wait for bytes, so that its driver watches the socket.
    let sending = send_later("one two ");
    assert_eq!(receive_exactly(&server, 4).await, "one ");
    sending.await;
    let detached = server.detach();
    let (reply, returned) = oneshot();
    let main = move || -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(async move {
            let server = detached.attach().unwrap();
            server.send(receive_exactly(&server, 9).await.freeze()).await.unwrap();
            let (attached, is_attached) = oneshot::<()>();
            assert!(reply.send((server.detach(), attached)).is_ok());
            is_attached.await;
        })
    };
    let _other = test_env.spawner.start(ShardSpec { name: "other".into(), cpu: None }, Box::new(main)).unwrap();
    send_later("three").await;
    assert_eq!(receive_exactly(&client, 9).await, "two three");
    let (detached, _attached) = returned.await.unwrap();
    let server = detached.attach().unwrap();
    let sending = send_later("four");
    assert_eq!(receive_exactly(&server, 4).await, "four");
    sending.await;
    drop(server);
    assert_eq!(receive_to_end(&client).await, "");
}

pub async fn echo_returns_every_byte(test_env: TestEnv) {
    let (listener, client, server) = pair(&test_env).await;
    assert_ne!(listener.local_addr().port(), 0);
    assert_eq!(client.peer(), listener.local_addr());
    spawn(TaskPriority::Foreground, echo(server)).detach();
    let sent = bytes_of(3_000_000, 1);
    let writer = client.clone();
    let to_send = sent.clone();
    let sending = spawn(TaskPriority::Foreground, async move {
        for part in 0..30 {
            writer.send(to_send.slice(part * 100_000..(part + 1) * 100_000)).await.unwrap();
        }
    });
    assert!(receive_exactly(&client, sent.len()).await == sent);
    sending.await;
}

pub async fn kernel_collects_more_than_its_default_window(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    let sent = bytes_of(1_000_000, 1);
    assert_eq!(server.buffer_in_kernel(sent.len()), 0);
    let to_send = sent.clone();
    let _sending = spawn(TaskPriority::Foreground, async move { client.send(to_send).await.unwrap() });
    let arrival = async {
        while server.buffer_in_kernel(sent.len()) < sent.len() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(10), arrival).await.unwrap();
    assert!(receive_exactly(&server, sent.len()).await == sent);
}

pub async fn many_connections_echo_at_once(test_env: TestEnv) {
    let listener = Listener::bind(test_env.address).unwrap();
    let address = listener.local_addr();
    let accepting = spawn(TaskPriority::Foreground, async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            spawn(TaskPriority::Foreground, echo(stream)).detach();
        }
    });
    let mut clients = Vec::new();
    for number in 0..64 {
        clients.push(spawn(TaskPriority::Foreground, async move {
            let stream = Stream::connect(&address.ip().to_string(), address.port()).await.unwrap();
            for round in 0..20 {
                let bytes = bytes_of(100 + number * 17, round);
                stream.send(bytes.clone()).await.unwrap();
                assert!(receive_exactly(&stream, bytes.len()).await == bytes);
            }
        }));
    }
    for client in clients {
        client.await;
    }
    accepting.cancel().await;
}

pub async fn connect_resolves_host_name(test_env: TestEnv) {
    let listener = Listener::bind(test_env.address).unwrap();
    let port = listener.local_addr().port();
    let connecting = spawn(TaskPriority::Foreground, Stream::connect(test_env.host, port));
    let (server, _) = listener.accept().await.unwrap();
    let client = connecting.await.unwrap();
    client.send(Bytes::from_static(b"by name")).await.unwrap();
    assert!(receive_exactly(&server, 7).await == b"by name"[..]);
    // Cancel a connect during name resolution.
    assert!(timeout(Duration::ZERO, Stream::connect(test_env.host, port)).await.is_err());
}

pub async fn two_listeners_share_an_address(test_env: TestEnv) {
    let first = Listener::bind(test_env.address).unwrap();
    let address = first.local_addr();
    let second = Listener::bind(address).unwrap();
    let accepted = Rc::new(Cell::new(0));
    let accepting: Vec<_> = [first, second]
        .map(|listener| {
            let accepted = Rc::clone(&accepted);
            spawn(TaskPriority::Foreground, async move {
                loop {
                    let (stream, _) = listener.accept().await.unwrap();
                    accepted.set(accepted.get() + 1);
                    spawn(TaskPriority::Foreground, echo(stream)).detach();
                }
            })
        })
        .into();
    for round in 0..40 {
        let stream = Stream::connect(&address.ip().to_string(), address.port()).await.unwrap();
        let bytes = bytes_of(50, round);
        stream.send(bytes.clone()).await.unwrap();
        assert!(receive_exactly(&stream, 50).await == bytes);
    }
    assert_eq!(accepted.get(), 40);
    drop(accepting);
}

pub async fn half_closed_stream_still_receives(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    client.send(Bytes::from_static(b"question")).await.unwrap();
    client.shutdown().await.unwrap();
    assert!(receive_to_end(&server).await == b"question"[..]);
    server.send(Bytes::from_static(b"answer")).await.unwrap();
    drop(server);
    assert!(receive_to_end(&client).await == b"answer"[..]);
    assert!(client.send(Bytes::from_static(b"x")).await.is_err(), "send must fail after shutdown");
}

pub async fn vectored_send_preserves_order(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    let parts: Vec<Bytes> = (0..3000).map(|part| bytes_of([0, 1, 700, 3000][part % 4], part)).collect();
    let expected = parts.concat();
    let sending = spawn(TaskPriority::Foreground, async move {
        client.send_all(parts).await.unwrap();
        client.send_all(vec![Bytes::new()]).await.unwrap();
        client.send(Bytes::from_static(b"end")).await.unwrap();
    });
    let mut received = receive_to_end(&server).await;
    sending.await;
    assert_eq!(received.split_off(expected.len()), b"end"[..]);
    assert!(received == expected[..]);
}

pub async fn dropping_last_clone_closes_stream(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    let clone = client.clone();
    drop(client);
    clone.send(Bytes::from_static(b"still open")).await.unwrap();
    drop(clone);
    assert!(receive_to_end(&server).await == b"still open"[..]);
}

pub async fn connect_fails_without_listener(test_env: TestEnv) {
    let listener = Listener::bind(test_env.address).unwrap();
    let address = listener.local_addr();
    drop(listener);
    // The listener closes asynchronously. Until then, a connect may still succeed or be reset.
    loop {
        match Stream::connect(&address.ip().to_string(), address.port()).await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => break,
            Ok(_) | Err(_) => yield_now().await,
        }
    }
    assert!(Stream::connect("no-such-name.invalid", 1).await.is_err());
}

pub async fn cancelled_receive_releases_stream(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    let reader = client.clone();
    let reading = spawn(TaskPriority::Foreground, async move {
        let _never = reader.recv(BytesMut::with_capacity(100)).await;
        unreachable!("the peer sends nothing");
    });
    yield_now().await;
    drop(reading);
    drop(client);
    // The in-flight receive kept the socket open, so its cancellation must close it.
    assert!(receive_to_end(&server).await.is_empty());
}

pub async fn accept_is_cancel_safe(test_env: TestEnv) {
    let listener = Listener::bind(test_env.address).unwrap();
    let address = listener.local_addr();
    for round in 0..20_u8 {
        assert!(timeout(Duration::from_micros(100), listener.accept()).await.is_err());
        let client = spawn(TaskPriority::Foreground, async move {
            let stream = Stream::connect(&address.ip().to_string(), address.port()).await.unwrap();
            stream.send(Bytes::from(vec![round])).await.unwrap();
            receive_to_end(&stream).await
        });
        // In some rounds, the connection arrives while no task is waiting in `accept`.
        sleep(Duration::from_millis(u64::from(round % 3))).await;
        let (server, _) = listener.accept().await.unwrap();
        assert!(receive_exactly(&server, 1).await == [round][..]);
        drop(server);
        assert!(client.await.is_empty());
    }
}

pub async fn receive_can_time_out(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    let received = timeout(Duration::from_millis(5), server.recv(BytesMut::with_capacity(10))).await;
    assert!(received.is_err());
    // Data that arrives after the cancellation goes to the next receive.
    client.send(Bytes::from_static(b"late")).await.unwrap();
    assert!(receive_exactly(&server, 4).await == b"late"[..]);
}

pub async fn concurrent_send_is_rejected(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    let large = bytes_of(32 << 20, 3);
    let mut first = pin!(client.send(large.clone()));
    let begun = std::future::poll_fn(|cx| Poll::Ready(first.as_mut().poll(cx).is_pending())).await;
    assert!(begun, "send must stay pending while the peer is not reading");
    let second = client.send(Bytes::from_static(b"x")).await.unwrap_err();
    assert_eq!(second.kind(), io::ErrorKind::ResourceBusy);
    let receiving = spawn(TaskPriority::Foreground, async move { receive_exactly(&server, 32 << 20).await });
    first.await.unwrap();
    assert!(receiving.await == large);
    client.send(Bytes::from_static(b"x")).await.unwrap();
}

pub async fn interrupted_receive_returns_its_buffer_and_loses_nothing(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    let mut buffer = BytesMut::with_capacity(16);
    buffer.extend_from_slice(b"ab");
    let (received, buffer) = server.recv_until(buffer, sleep(Duration::from_millis(5))).await;
    assert_eq!(received.unwrap_err().kind(), io::ErrorKind::Interrupted);
    client.send(Bytes::from_static(b"c")).await.unwrap();
    let (received, buffer) = server.recv_until(buffer, std::future::pending()).await;
    assert_eq!((received.unwrap(), &buffer[..]), (1, &b"abc"[..]));
}

pub async fn blocked_send_fails_when_peer_closes(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    let sending = spawn(TaskPriority::Foreground, async move { client.send(vec![0; 32 << 20].into()).await });
    receive_exactly(&server, 1).await;
    drop(server);
    assert!(sending.await.is_err());
}

pub async fn cancelled_send_releases_stream(test_env: TestEnv) {
    let (_listener, client, server) = pair(&test_env).await;
    assert!(timeout(Duration::from_millis(20), client.send(vec![0; 64 << 20].into())).await.is_err());
    drop(client);
    assert!(receive_to_end(&server).await.len() < 64 << 20, "the send must stop, and the stream must close");
}

/// Each new socket may get the descriptor number of the one before it.
pub async fn connect_succeeds_after_failed_and_cancelled_connects(test_env: TestEnv) {
    let (closed, ..) = pair(&test_env).await;
    let closed_port = closed.local_addr().port();
    drop(closed);
    let host = test_env.address.ip().to_string();
    for round in 0..20 {
        let _failed = timeout(Duration::from_millis(round % 2 * 100), Stream::connect(&host, closed_port)).await;
        let (_listener, client, server) = pair(&test_env).await;
        spawn(TaskPriority::Foreground, echo(server)).detach();
        client.send(Bytes::from_static(b"again")).await.unwrap();
        assert!(receive_exactly(&client, 5).await == b"again"[..]);
    }
}
