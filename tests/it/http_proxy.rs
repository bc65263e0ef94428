//! The Python client and the HTTP API behind a real nginx. The test cases are in `nginx.py`.

use crate::access_web::{start_cluster, tls_address};
use crate::support::{TOKEN, shell};

#[test]
#[ignore = "system"]
fn request_through_nginx_reaches_its_own_item_or_is_refused() {
    let cluster = start_cluster();
    let root = env!("CARGO_MANIFEST_DIR");
    let addresses = format!("{} {} {}", cluster.http(0).address, tls_address(&cluster), cluster.ports.http(4));
    let line = format!("PYTHONPATH='{root}/src/python' python3 -B '{root}/tests/it/nginx.py' {TOKEN} {addresses}");
    shell(&line, &cluster.path(".")).expect_code(0);
}
