//! Tests that slow and anonymous S3 clients use bounded memory and do not keep other clients out.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::ops::RangeInclusive;

use super::{S3Cluster, TIMEOUT};
use crate::http_fairness::{CONNECTIONS_MAX, prepare, raise_open_files_limit};
use crate::support::ClusterOptions;
use crate::support::s3::S3Client;
use crate::wait_for;

const OBJECT: &str = "/media/film";

/// A node with the smallest transfer budget, and an object of several chunks.
struct Fixture {
    s3: S3Cluster,
    client: S3Client,
    content: Vec<u8>,
}

impl Fixture {
    fn start() -> Self {
        raise_open_files_limit();
        let cluster = prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
        let s3 = S3Cluster::start_with(cluster, |_| "tls = \"off\"\ntransfer_memory = \"32 MiB\"");
        let client = s3.client();
        let content: Vec<_> = (0..600_000_u32).flat_map(u32::to_le_bytes).collect();
        client.request("PUT", "/media", None, b"").expect(200);
        client.request("PUT", OBJECT, None, &content).expect(200);
        Self { s3, client, content }
    }

    /// Sends the head of a request on a new connection.
    fn send(&self, method: &str, target: &str, headers: &str) -> BufReader<TcpStream> {
        let address = self.client.http.address;
        let mut stream = TcpStream::connect(address).expect("failed to connect");
        stream.set_read_timeout(Some(TIMEOUT)).expect("failed to set a timeout");
        let head = format!("{method} {target} HTTP/1.1\r\nhost: {address}\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).expect("failed to send the request");
        BufReader::new(stream)
    }

    /// Starts a download at byte `offset`, and reads only the head of the response.
    fn start_download(&self, target: &str, offset: usize) -> BufReader<TcpStream> {
        let mut stream = self.send("GET", target, &format!("range: bytes={offset}-\r\n"));
        expect_status(&mut stream, 206);
        stream
    }

    fn finish_download(&self, stream: &mut BufReader<TcpStream>, offset: usize) {
        let mut received = vec![0; self.content.len() - offset];
        stream.read_exact(&mut received).expect("the download was cut off");
        assert!(received == self.content[offset..], "wrong bytes in the download from {offset}");
    }

    /// Starts an upload, and waits until the node has reserved its memory and asks for the body.
    fn start_upload(&self) -> BufReader<TcpStream> {
        let headers = format!("content-length: {}\r\nexpect: 100-continue\r\n", self.content.len());
        let mut stream = self.send("PUT", &self.client.presign("PUT", "/media/slow", None), &headers);
        expect_status(&mut stream, 100);
        stream
    }

    fn finish_upload(&self, stream: &mut BufReader<TcpStream>) {
        stream.get_mut().write_all(&self.content).expect("the upload was cut off");
        expect_status(stream, 200);
    }

    fn assert_new_transfers_succeed(&self) {
        self.finish_upload(&mut self.start_upload());
        let client = self.s3.client();
        client.request("PUT", "/media/copy", Some("media/slow"), b"").expect(200);
        self.finish_download(&mut self.start_download(&client.presign("GET", "/media/copy", None), 0), 0);
    }

    fn wait_for_charged_mebibytes(&self, expected: RangeInclusive<f64>) {
        wait_for("the expected transfer memory", || {
            let charged = self.s3.cluster.http(0).metric("quorate_object_transfer_bytes") / 1_048_576.0;
            if expected.contains(&charged) { Ok(()) } else { Err(format!("{charged} MiB instead of {expected:?}")) }
        });
    }
}

/// Reads the head of a response and asserts its status.
fn expect_status(stream: &mut BufReader<TcpStream>, status: u16) {
    let lines = stream.lines().map(|line| line.expect("failed to read the response"));
    let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
    assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
}

#[test]
#[ignore = "system"]
fn slow_downloads_with_one_key_keep_a_quarter_of_the_budget_and_complete() {
    let fixture = Fixture::start();
    let link = fixture.client.presign("GET", OBJECT, None);
    let mut downloads: Vec<_> = (0..500).map(|n| (fixture.start_download(&link, n * 2099), n * 2099)).collect();
    for (stream, _) in &mut downloads {
        assert!(stream.fill_buf().is_ok_and(|bytes| !bytes.is_empty()));
    }
    fixture.wait_for_charged_mebibytes(4.0..=8.0);
    fixture.assert_new_transfers_succeed();
    for (stream, offset) in downloads.iter_mut().step_by(10) {
        fixture.finish_download(stream, *offset);
    }
    drop(downloads);
    fixture.wait_for_charged_mebibytes(0.0..=0.0);
}

#[test]
#[ignore = "system"]
fn slow_uploads_hold_one_chunk_each_and_leave_memory_for_downloads() {
    let fixture = Fixture::start();
    let mut uploads: Vec<_> = (0..11).map(|_| fixture.start_upload()).collect();
    fixture.wait_for_charged_mebibytes(11.0..=11.0);
    fixture.client.request("PUT", "/media/excess", None, &fixture.content).expect(503);
    fixture.client.request("PUT", "/media/small", None, b"small").expect(200);
    // These uploads are presigned, so they also leave memory for the owner of the key.
    let put = format!("aws --endpoint-url {} s3 cp - s3://media/signed", fixture.s3.endpoint(0));
    fixture.s3.run(&format!("head -c 2000000 /dev/zero | {put}")).expect_code(0);
    fixture.finish_upload(&mut uploads[0]);
    uploads[0] = fixture.start_upload();
    assert!(fixture.client.request("GET", "/media/slow", None, b"").expect(200).body == fixture.content);
    drop(uploads);
    fixture.wait_for_charged_mebibytes(0.0..=0.0);
}

#[test]
#[ignore = "system"]
fn anonymous_floods_do_not_interrupt_or_keep_out_signed_transfers() {
    let fixture = Fixture::start();
    fixture.s3.cluster.access("grant app admin bucket:media").expect_code(0);
    let statement = serde_json::json!({
        "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::media/*"
    });
    let policy = serde_json::json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string();
    fixture.client.request("PUT", "/media?policy=", None, policy.as_bytes()).expect(204);
    let mut signed = fixture.start_download(&fixture.client.presign("GET", OBJECT, None), 0);
    let (mut public, mut upload) = (fixture.start_download(OBJECT, 0), fixture.start_upload());

    let forged = fixture.client.presign("PUT", OBJECT, None);
    let requests = [
        ("GET", "/_health", ""),
        ("GET", forged.as_str(), ""),
        ("OPTIONS", OBJECT, "origin: http://a.test\r\naccess-control-request-method: PUT\r\n"),
        (
            "POST",
            "/media",
            "content-type: multipart/form-data; boundary=x\r\ncontent-length: 9999999\r\nexpect: 100-continue\r\n",
        ),
    ];
    let flood = requests.iter().cycle().take(CONNECTIONS_MAX + 100).map(|(method, target, headers)| {
        let mut stream = fixture.send(method, target, headers);
        assert!(stream.fill_buf().is_ok_and(|bytes| !bytes.is_empty()), "{method} {target}");
        stream
    });
    let _idle: Vec<_> = flood.collect();
    fixture.finish_download(&mut public, 0);

    let _stalled: Vec<_> = (0..CONNECTIONS_MAX + 100).map(|_| fixture.start_download(OBJECT, 0)).collect();
    fixture.assert_new_transfers_succeed();
    fixture.finish_download(&mut signed, 0);
    fixture.finish_upload(&mut upload);
    fixture.wait_for_charged_mebibytes(1.0..=8.0);
}
