//! Two devices update one shopping cart concurrently, and the next reader merges their writes.
//!
//! Start a cluster with `make run`. Then, in the same directory:
//!
//! ```text
//! cargo run --package quorate-client --example shopping_cart
//! ```

#![allow(clippy::print_stdout, reason = "the example shows each step")]

use std::collections::BTreeSet;
use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;

use quorate_client::{Address, Client, ClientOptions, Credentials, Versions};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The address of the first node of `make run`, and the directory of its certificates.
    run("127.0.0.1:7400".parse()?, Path::new(".quorate/certs")).await
}

pub(crate) async fn run(node: SocketAddr, certs: &Path) -> Result<(), Box<dyn Error>> {
    let credentials = Credentials::load(&certs.join("client.crt"), &certs.join("client.key"), &certs.join("ca.crt"))?;
    // One address is enough: the client learns the other nodes from it.
    let client = Client::connect(ClientOptions::new(vec![node], credentials)).await?;

    // An address is a table, a key and a sort key, which may be empty.
    let cart = Address::new("carts".into(), "alice".into(), "".into())?;
    client.put(cart.clone(), "bread").send().await?;

    // A write replaces exactly the versions that its context has seen. Both devices start from the same read, so
    // neither write replaces the other.
    let read = client.get(cart.clone()).send().await?;
    client.put(cart.clone(), "bread,milk").context(&read.context).send().await?;
    client.put(cart.clone(), "bread,eggs").context(&read.context).send().await?;

    let read = client.get(cart.clone()).send().await?;
    println!("after two concurrent writes: {:?}", texts(&read));

    // Writing the union with the context of that read replaces both siblings.
    let siblings = texts(&read);
    let products: BTreeSet<&str> = siblings.iter().flat_map(|sibling| sibling.split(',')).collect();
    client.put(cart.clone(), Vec::from_iter(products).join(",")).context(&read.context).send().await?;

    println!("after the merge: {:?}", texts(&client.get(cart).send().await?));
    Ok(())
}

fn texts(read: &Versions) -> Vec<String> {
    read.values.iter().map(|value| String::from_utf8_lossy(&value.bytes).into_owned()).collect()
}
