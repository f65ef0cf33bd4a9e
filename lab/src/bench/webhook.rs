//! Measures the hotplug webhook: a constant rate of reviews over open TLS connections.
//!
//! The server is the real one, with generated Kubernetes objects: VMs whose volumes move from one attachment
//! pod to the next. It runs on one thread, so it uses one core at most. Requests are sent from other threads
//! at regular intervals, whether or not the earlier ones are answered. Latency is measured from the scheduled
//! time to the last byte of the response, so that waiting for a free connection counts too.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use certificates::{Authority, Owner};
use clap::Args;
use commands::output::print;
use commands::table::Table;
use observer::hotplug::{Settings, WAITING_READY_LIMIT};
use observer::{CREATE_PATH, DELETE_PATH, Events, Index, Observer, TimeLimits, Webhook, WebhookSettings};
use replica::TlsFiles;
use rustix::time::{ClockId, clock_gettime};
use serde_json::Value;
use tls::{ClientCertificates, Tls};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;

use super::frame::{Samples, latency_cells, sample};
use super::hotplug_cluster as generated;
use crate::http::Connection;

/// Limit of requests that wait for a connection. With more, the webhook is far too slow, and the run is
/// aborted.
const MAX_WAITING: usize = 100_000;
const MAX_CONNECTIONS: usize = 256;

/// So long that no hold expires during the measurement.
const MAX_HOLD: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Measure the hotplug webhook: throughput, latency and CPU usage
#[derive(Debug, Args)]
pub(super) struct WebhookArguments {
    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
    /// Number of virtual machines, all in one namespace
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(2..=10_000))]
    vms: u32,
    /// Number of open connections
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=200))]
    lines: u32,
}

pub(super) async fn measure(arguments: &WebhookArguments) -> anyhow::Result<()> {
    let directory = tempfile::tempdir().context("cannot create a directory for certificates")?;
    let authority = Authority::open_or_create(directory.path())?;
    let files = authority.files(&Owner::Replica("bench".to_owned()), "bench")?;
    let (observer, _index) = Observer::simulated(index(arguments.vms)?);
    let ca = authority.certificate();
    let server = Server::start(observer, TlsFiles { ca, cert: files.cert, key: files.key })?;

    let mut table =
        Table::new(["WHAT", "ANSWERS", "PER SECOND", "P50 MS", "P99 MS", "MAX MS", "CORE %", "BODY KIB"]);
    let rows = [
        ("delete, denied: LastHolder", DELETE_PATH, generated::Review::DeleteUncovered, "\"allowed\":false"),
        ("delete, allowed: Covered", DELETE_PATH, generated::Review::DeleteCovered, "\"allowed\":true}"),
        ("create, completed", CREATE_PATH, generated::Review::Create, "\"patch\":"),
    ];
    for (what, path, review, expected) in rows {
        eprintln!("{what}: {} requests per second for {} s", arguments.rate, arguments.seconds);
        let bodies = Arc::new(generated::reviews(arguments.vms, review));
        let kib = bodies.iter().map(String::len).max().unwrap_or(0) / 1024;
        let mut connections = Vec::new();
        for _ in 0..arguments.lines {
            connections.push(
                Connection::open_with_tls(&server.address, &authority.certificate(), replica::SERVER_NAME)
                    .await?,
            );
        }
        let cpu = server.cpu().await?;
        let samples = send_all(arguments, connections, path, bodies, expected).await?;
        let cpu = server.cpu().await?.saturating_sub(cpu);
        let core = 100.0 * cpu.as_secs_f64() / f64::from(arguments.seconds);
        let [answers, rate, p50, p99, max] = latency_cells(&samples);
        table.row([what.to_owned(), answers, rate, p50, p99, max, format!("{core:.0}"), kib.to_string()]);
    }
    server.stop()?;
    print(&table.render())
}

fn index(vms: u32) -> anyhow::Result<Index> {
    let objects: Vec<Value> = generated::objects(vms);
    Index::recorded(generated::DRIVER, &objects, Instant::now()).context("cannot index the generated objects")
}

/// The webhook, which runs on its own thread.
struct Server {
    address: String,
    runtime: Handle,
    stop: CancellationToken,
    thread: std::thread::JoinHandle<anyhow::Result<()>>,
}

impl Server {
    fn start(observer: Observer, files: TlsFiles) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener =
            std::net::TcpListener::bind("127.0.0.1:0").context("cannot open a port for the webhook")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?.to_string();
        let guard = Settings { strict: false, max_hold: MAX_HOLD, waiting_ready_limit: WAITING_READY_LIMIT };
        let kubevirt_namespace = generated::KUBEVIRT_NAMESPACE.to_owned();
        let settings =
            WebhookSettings { guard, kubevirt_namespace, mutate: true, limits: TimeLimits::default() };
        let webhook = Webhook::new(observer, Events::none(), None, settings, |_| ());
        let (handle, stop) = (runtime.handle().clone(), CancellationToken::new());
        let stopped = stop.clone();
        let serving = async {
            let tls = Tls::follow(files.into())?;
            let incoming = tls.incoming(
                TcpListener::from_std(listener)?,
                ClientCertificates::NotRequested,
                MAX_CONNECTIONS,
            )?;
            webhook.serve(incoming, tls::client_address, MAX_CONNECTIONS, stopped).await;
            Ok(())
        };
        let thread = std::thread::spawn(move || runtime.block_on(serving));
        Ok(Self { address, runtime: handle, stop, thread })
    }

    /// The CPU time of the webhook's thread.
    async fn cpu(&self) -> anyhow::Result<Duration> {
        let read = async { clock_gettime(ClockId::ThreadCPUTime) };
        let time = self.runtime.spawn(read).await.context("the webhook stopped")?;
        Duration::try_from(time).context("the CPU time is negative")
    }

    fn stop(self) -> anyhow::Result<()> {
        self.stop.cancel();
        self.thread.join().map_err(|_| anyhow::anyhow!("the webhook's thread panicked"))?
    }
}

async fn send_all(
    arguments: &WebhookArguments,
    connections: Vec<Connection>,
    path: &'static str,
    bodies: Arc<Vec<String>>,
    expected: &'static str,
) -> anyhow::Result<Samples> {
    let (sender, due) = mpsc::channel::<Instant>(MAX_WAITING);
    let due = Arc::new(Mutex::new(due));
    let next = Arc::new(AtomicUsize::new(0));
    let clients = connections.into_iter().map(move |mut connection| {
        let due = Arc::clone(&due);
        let next = Arc::clone(&next);
        let bodies = Arc::clone(&bodies);
        async move {
            let mut latencies = Vec::new();
            loop {
                let Some(due_at) = due.lock().await.recv().await else { return Ok(latencies) };
                let number = next.fetch_add(1, Ordering::Relaxed) % bodies.len();
                let body = bodies.get(number).context("there are no reviews")?;
                let answer = connection.post(path, body.as_bytes()).await?;
                latencies.push([due_at.elapsed()]);
                let text = answer.text();
                ensure!(answer.status == 200 && text.contains(expected), "{}: {text}", answer.status);
            }
        }
    });
    let WebhookArguments { rate, seconds, .. } = *arguments;
    let scheduled = async {
        let began = Instant::now();
        Ok(tokio::task::spawn_blocking(move || schedule(rate, seconds, began, &sender)).await?)
    };
    let ([samples], ()) = tokio::try_join!(biased; sample(clients), scheduled)?;
    let sent = u64::from(rate) * u64::from(seconds);
    ensure!(
        samples.len() as u64 == sent,
        "only {} of {sent} requests were answered: the webhook is too slow for this rate",
        samples.len()
    );
    Ok(samples)
}

/// Sends the due time of each request, at regular intervals. Runs on a thread, because the runtime's timer
/// has a resolution of only 1 ms.
fn schedule(rate: u32, seconds: u32, began: Instant, due: &mpsc::Sender<Instant>) {
    for number in 0..u64::from(rate) * u64::from(seconds) {
        let at = began + Duration::from_nanos(1_000_000_000 * number / u64::from(rate));
        std::thread::sleep(at.saturating_duration_since(Instant::now()));
        if due.try_send(at).is_err() {
            // All connections failed, which returns their error, or too many requests are waiting.
            break;
        }
    }
}
