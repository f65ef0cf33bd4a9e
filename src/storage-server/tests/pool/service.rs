//! The service's socket, and a login.

use std::sync::Arc;
use std::time::Duration;

use backend::{Fencing, LinuxServer, Volumes};
use storage_server::{Door, Owner};

use super::*;

const PATIENCE: Duration = Duration::from_secs(120);

/// The socket's path is longer than a socket's address may be.
fn door(machine: &Machine) -> Door {
    Door { socket: machine.state.path().join("long".repeat(40)).join("socket"), user: None }
}

fn start(machine: &Machine) -> tokio::task::JoinHandle<std::io::Result<()>> {
    let config = machine.config.clone();
    tokio::spawn(Owner::new(config.clone(), Arc::new(move || Ok(config.clone())), door(machine)).run())
}

fn client(machine: &Machine) -> LinuxServer {
    let door = door(machine);
    let connect = move || {
        let door = door.clone();
        async move {
            let (mut ours, theirs) = tokio::io::duplex(1 << 16);
            let login =
                tokio::spawn(storage_server::relay(storage_server::connect(&door, PATIENCE).await?, theirs));
            match tokio::io::AsyncReadExt::read_exact(&mut ours, &mut [0; backend::GREETING.len() + 1]).await
            {
                Ok(_) => Ok(ours),
                Err(_) => Err(login.await?.unwrap_err()),
            }
        }
    };
    LinuxServer::new(connect, PATIENCE, PATIENCE)
}

#[tokio::test]
async fn a_login_learns_why_there_is_no_pool_and_a_second_service_takes_over_from_the_first() {
    let machine = Machine::new();
    let (here, away) = (machine.root.path().join(".rds-csi"), machine.root.path().join(".away"));
    fs::rename(&here, &away).unwrap();
    let (first, server) = (start(&machine), client(&machine));
    let error = server.begin_term(1).await.unwrap_err().to_string();
    assert!(error.contains("is not a pool; mount the pool's disk"), "{error}");
    fs::rename(&away, &here).unwrap();
    server.begin_term(1).await.unwrap();
    server.create(&spec("pvc-1", MIB)).await.unwrap();

    let _second = start(&machine);
    first.abort();
    first.await.unwrap_err();
    // A process that another test has just forked has the first one's listener until it runs its own program. A
    // connection to that listener is then reset.
    let volumes = match client(&machine).list().await {
        Err(error) if error.to_string().contains("reset by peer") => client(&machine).list().await,
        answer => answer,
    };
    assert_eq!(volumes.unwrap().len(), 1);
}
