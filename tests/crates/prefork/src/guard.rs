//! Uses an inherited guard in a child, which has a copy of the lease but does not hold the lock.

use std::{
    future::pending,
    pin::{Pin, pin},
    task::{Context, Poll, Waker},
};

use distlock::{LockError, LockManager};

use crate::{has_succeeded, runtime};

fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

fn is_lost<T>(polled: &Poll<Result<T, LockError>>) -> bool {
    matches!(polled, Poll::Ready(Err(LockError::Lost { .. })))
}

/// Prints what the child sees, and then whether the parent still has its locks.
pub(crate) fn report(url: &str) {
    let mine = runtime();
    let locks = mine.block_on(LockManager::connect(url)).expect("a store");
    let guard = mine.block_on(locks.lock("guard").acquire()).expect("a free key");
    let (started, has_started) = tokio::sync::oneshot::channel();
    let mut call = pin!(locks.lock("call").run(async {
        started.send(()).expect("a receiver");
        pending::<()>().await;
    }));
    mine.block_on(async {
        tokio::select! {
            _ = &mut call => unreachable!("the function never returns"),
            _ = has_started => {}
        }
    });

    // SAFETY: the other threads are those of distlock, whose locks the child must not need.
    let forked = mine.block_on(guard.run(async { unsafe { libc::fork() } }));
    let child = match forked {
        Ok(child) if child != 0 => child,
        in_child => {
            // SAFETY: it only sets a timer, which ends a child that hangs.
            unsafe { libc::alarm(20) };
            let own = runtime();
            let _entered = own.enter();
            println!("the run that forked is lost: {}", is_lost(&Poll::Ready(in_child)));
            println!("is held: {}", guard.is_held());
            println!("remaining: {:?}", guard.remaining());
            println!("lost returns: {}", poll(pin!(guard.lost())).is_ready());
            let mut has_run = false;
            let is_run_lost = is_lost(&poll(pin!(guard.run(async { has_run = true }))));
            println!("a new run is lost: {is_run_lost}, and has run: {has_run}");
            println!("a pending call is lost: {}", is_lost(&poll(call)));
            println!("a renewal is lost: {}", is_lost(&poll(pin!(guard.renew()))));
            println!("a release is lost: {}", is_lost(&poll(pin!(guard.release()))));
            std::process::exit(0);
        }
    };
    let is_kept =
        async { guard.renew().await.is_ok() && locks.inspect("call").await.expect("a response").is_some() };
    println!("the parent has its locks: {}", has_succeeded(child) && mine.block_on(is_kept));
}
