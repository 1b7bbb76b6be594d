//! One process of a payment service, with the clients that call it.

use std::{env, process::Stdio, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::{Path, Request},
    routing::post,
};
use distlock::{IdempotencyLayer, LockError, LockManager};
use futures_util::future::join_all;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines, stdin},
    process::{Child, ChildStdout, Command},
    sync::watch,
    time::sleep,
};
use tower::ServiceExt;

use super::Crash;
use crate::SECOND;

pub(super) const INSTANCES: usize = 4;
const WAIT: Duration = Duration::from_secs(60);

/// How the payments are called.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Clients {
    WithoutWait,
    WithWait,
    /// Each call is dropped after a second.
    WithTimeout,
    BehindLayer,
}

impl Clients {
    const ALL: [Self; 4] = [Self::WithoutWait, Self::WithWait, Self::WithTimeout, Self::BehindLayer];
}

pub(super) struct Instance {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Instance {
    pub(super) fn start(index: usize, url: &str, Crash { clients, payments, retries, .. }: Crash) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "finished_work::instance::main", "--ignored", "--nocapture"]);
        command.env("INSTANCE", format!("{index} {} {payments} {retries} {url}", clients as usize));
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        Self { output: BufReader::new(child.stdout.take().unwrap()).lines(), child }
    }

    /// Reads the output up to this line, and returns the payments that were booked meanwhile.
    pub(super) async fn booked_until(&mut self, end: &str) -> Vec<usize> {
        let mut booked = Vec::new();
        loop {
            let line = self.output.next_line().await.unwrap().expect("the instance has exited");
            if line.ends_with(end) {
                return booked;
            }
            booked.extend(line.strip_prefix("booked ").map(|payment| payment.parse::<usize>().unwrap()));
        }
    }

    /// Lets the running payments finish, and starts the clients' retries.
    pub(super) async fn finish_payments(&mut self) {
        self.child.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
    }
}

/// Counts the payments that have started, and holds them back until the test has killed the server.
#[derive(Clone, Default)]
struct Bank {
    started: watch::Sender<usize>,
    is_open: watch::Sender<bool>,
}

impl Bank {
    async fn book(&self, payment: usize) {
        self.started.send_modify(|started| *started += 1);
        self.opened().await;
        println!("booked {payment}");
    }

    async fn opened(&self) {
        self.is_open.subscribe().wait_for(|is_open| *is_open).await.unwrap();
    }
}

#[derive(Clone)]
struct Service {
    clients: Clients,
    locks: LockManager,
    bank: Bank,
    app: Router,
}

impl Service {
    fn new(locks: LockManager, clients: Clients) -> Self {
        let bank = Bank::default();
        let layer = IdempotencyLayer::new(locks.clone(), |_| Some("customer".to_owned()));
        let handler = {
            let bank = bank.clone();
            move |Path(payment)| async move { bank.book(payment).await }
        };
        let app = Router::new().route("/pay/{payment}", post(handler)).route_layer(layer);
        Self { clients, locks, bank, app }
    }

    /// Makes one call, and returns whether the client has learned that the payment is booked.
    async fn pay(&self, payment: usize) -> bool {
        if self.clients == Clients::BehindLayer {
            let request = Request::post(format!("/pay/{payment}")).header("idempotency-key", payment);
            let response = self.app.clone().oneshot(request.body(Body::empty()).unwrap()).await;
            return response.unwrap().status().is_success();
        }
        let wait = if self.clients == Clients::WithoutWait { Duration::ZERO } else { WAIT };
        // With the hash tag, a cluster has all payments on its last primary.
        let request = self.locks.lock(format!("{{a}}:{payment}")).once(60 * WAIT).wait(wait);
        let call = request.run_once(async {
            self.bank.book(payment).await;
            Ok::<_, ()>(())
        });
        tokio::select! {
            result = call => matches!(result, Ok(_) | Err(LockError::AlreadyDone { .. })),
            () = self.time_out(), if self.clients == Clients::WithTimeout => false,
        }
    }

    async fn time_out(&self) {
        self.bank.opened().await;
        sleep(SECOND).await;
    }

    async fn pay_until_booked(self, payment: usize, pause: Duration) {
        while !self.pay(payment).await {
            sleep(pause).await;
        }
    }
}

#[tokio::test]
#[ignore = "a child process"]
async fn main() {
    let Ok(settings) = env::var("INSTANCE") else { return };
    let [index, clients, payments, retries, url] = settings.split(' ').collect::<Vec<_>>()[..] else {
        panic!()
    };
    let [index, clients, payments, retries] =
        [index, clients, payments, retries].map(|number| number.parse::<usize>().unwrap());
    let service = Service::new(LockManager::connect(url).await.unwrap(), Clients::ALL[clients]);
    // A client retries five times a second, but all clients together at most 1,000 times.
    let pause = (SECOND / 5).max(Duration::from_millis(payments as u64));

    let own = (index..payments).step_by(INSTANCES);
    let count = own.len();
    for payment in own {
        tokio::spawn(service.clone().pay_until_booked(payment, pause));
    }
    service.bank.started.subscribe().wait_for(|started| *started >= count).await.unwrap();
    println!("running");

    let mut input = BufReader::new(stdin()).lines();
    input.next_line().await.unwrap();
    service.bank.is_open.send_replace(true);
    // The first calls may not return for a TTL, so their clients retry on the following instances.
    let retried = (0..payments).flat_map(|payment| (1..=retries).map(move |retry| (payment, retry)));
    let retried = retried.filter(|(payment, retry)| (payment + retry) % INSTANCES == index);
    let retries = retried.map(|(payment, _)| tokio::spawn(service.clone().pay_until_booked(payment, pause)));
    join_all(retries).await.into_iter().for_each(Result::unwrap);
    println!("served");
    // Other instances may still need this one's records.
    input.next_line().await.unwrap();
}
