//! The workloads of one round, and their histories.
//!
//! Each workload has two sessions, which repeat a *step*. Most steps read, pause and then write. A fault thus usually
//! strikes a write, but a node that stays down does not fill the histories with writes of unknown outcome. The pauses
//! limit the load, and synchronize nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use quorate_client::{Address, Client, Outcome, Revision};
use quorate_history::models::{Action, Call, ModelHistory};
use quorate_history::register::{self, Change, Condition, RegisterHistory};
use quorate_history::{Exception, ItemHistory, Policy, Quorum, Read, Write};
use serde_json::Value as Json;

use super::load::{BUCKET, Load, NodeClients, PAGES, number, table_name, text};
use crate::cas_chaos::{applied, random_below, settle, state_of};
use crate::support::backup::{elements, random_bytes};
use crate::support::s3::S3Client;
use crate::support::strict_workload::SHARED_TABLE;
use crate::support::{HttpResponse, StrictWorkload, address, item_path};
use crate::wait_for_slowly;

/// A step of a session. It returns an error if a request fails, and panics if a checker fails.
type Step = fn(&Round, &NodeClients) -> Result<(), String>;

pub(super) const WORKLOADS: [(&str, Step); 6] = [
    ("strict", Round::use_shared_key),
    ("cas", Round::use_register),
    ("http", Round::use_page),
    ("scan", Round::use_scan),
    ("s3", Round::use_object),
    ("dynamodb", Round::use_bank),
];
const REGISTERS: &str = "registers.cas";
const TABLES: [&str; 3] = [SHARED_TABLE, REGISTERS, PAGES];
/// The size of an object, which is enough for a chunk file.
const OBJECT_BYTES: usize = 160 << 10;

/// The histories of one round's items. Their keys are fresh, so a late write of an earlier round cannot change them.
pub(super) struct Round {
    load: Arc<Load>,
    /// The start of all keys.
    pub(super) prefix: String,
    started: Instant,
    strict: Arc<StrictWorkload>,
    registers: Mutex<Vec<RegisterHistory>>,
    pages: Mutex<BTreeMap<String, ItemHistory>>,
    objects: Mutex<BTreeMap<String, ModelHistory>>,
}

impl Round {
    pub(super) fn new(load: Arc<Load>, index: u32) -> Self {
        let prefix = format!("{index}-");
        Self {
            load,
            strict: StrictWorkload::with_prefix(&prefix),
            prefix,
            started: Instant::now(),
            registers: Mutex::default(),
            pages: Mutex::default(),
            objects: Mutex::default(),
        }
    }

    /// Runs one session of each workload with each of `clients`, until `control` returns.
    pub(super) fn run_workloads(&self, clients: &[NodeClients; 2], control: impl FnOnce()) {
        thread::scope(|scope| {
            // The sessions stop when this is dropped, even by a panic.
            let running = Arc::new(());
            for (session, clients) in clients.iter().enumerate() {
                for (name, step) in WORKLOADS {
                    let is_running = Arc::downgrade(&running);
                    scope.spawn(move || {
                        while is_running.strong_count() > 0 {
                            let result = step(self, clients).inspect_err(|_| pause(200));
                            self.load.stats.record((name, session), result);
                        }
                    });
                }
            }
            control();
        });
    }

    /// Reads every item once more, and checks all histories, the mirror and the index. The sessions must have stopped.
    pub(super) fn check(&self, clients: &NodeClients) {
        let load = &self.load;
        self.strict.check_all_keys(&load.client, &load.runtime);
        let registers = self.registers.lock().len();
        for index in 0..registers {
            wait_for_slowly("a register is readable", || self.read_register(index).map(drop));
            let result = self.registers.lock()[index].check();
            result.unwrap_or_else(|error| panic!("{:?}: {error}", self.register_address(index)));
        }
        self.check_pages_and_objects(&load.client, &clients.s3);
        load.wait_for_mirror();
        wait_for_slowly("the accounts are readable and idle", || load.bank.check_index(&clients.dynamodb));
    }

    /// Reads and checks all pages and objects. The clients may belong to a cluster that was restored from a backup.
    pub(super) fn check_pages_and_objects(&self, client: &Client, s3: &S3Client) {
        wait_for_slowly("a scan succeeds", || self.scan_pages(client));
        let keys: Vec<String> = self.objects.lock().keys().cloned().collect();
        for key in &keys {
            wait_for_slowly("an object is readable", || self.read_object(s3, key));
        }
        for (key, history) in self.objects.lock().iter() {
            history.check_object().unwrap_or_else(|error| panic!("object {key}: {error}\n{history:?}"));
        }
    }

    pub(super) fn delete_items(&self, s3: &S3Client) {
        let Load { client, runtime, .. } = &*self.load;
        for table in TABLES {
            for key in list_keys(&self.load, table, &self.prefix) {
                wait_for_slowly("an item is deleted", || {
                    let delete = client.delete(address(table, &key));
                    runtime.block_on(delete.send()).map(drop).map_err(|error| error.to_string())
                });
            }
        }
        for key in self.objects.lock().keys() {
            wait_for_slowly("an object is deleted", || check_success(&request_object(s3, "DELETE", key, &[])?));
        }
    }

    /// Returns one of two keys, of which the older is replaced every `seconds`. That keeps each history short, and
    /// leaves keys alone after a while, so that no later write hides a loss.
    fn choose_key(&self, seconds: u64) -> String {
        format!("{}{}", self.prefix, self.started.elapsed().as_secs() / seconds + u64::from(random_below(2)))
    }

    fn use_shared_key(&self, _: &NodeClients) -> Result<(), String> {
        pause(50);
        self.load.runtime.block_on(self.strict.run_operation(&self.load.client)).map_err(|error| error.to_string())
    }

    fn register_address(&self, index: usize) -> Address {
        address(REGISTERS, &format!("{}{index}", self.prefix))
    }

    fn read_register(&self, index: usize) -> Result<Revision, String> {
        let began = self.load.tick();
        let read = self.load.runtime.block_on(self.load.client.get(self.register_address(index)).send());
        let (value, revision) = state_of(&read.map_err(|error| error.to_string())?);
        self.registers.lock()[index].read(began..=self.load.tick(), value, revision.as_u64());
        Ok(revision)
    }

    /// Reads a register, and puts or deletes it unless its revision has changed.
    fn use_register(&self, _: &NodeClients) -> Result<(), String> {
        let Load { client, runtime, .. } = &*self.load;
        let index = {
            let mut registers = self.registers.lock();
            if registers.last().is_none_or(RegisterHistory::is_full) {
                registers.push(RegisterHistory::default());
            }
            registers.len() - 1
        };
        let seen = self.read_register(index)?;
        pause(200);

        let item = self.register_address(index);
        let began = self.load.tick();
        let (request, change) = match random_below(4) {
            0 => (client.delete(item.clone()), Change::Delete),
            _ => (client.put(item.clone(), began.to_string()), Change::Put(began.cast_signed())),
        };
        let write = register::Write { condition: Condition::Revision(seen.as_u64()), change, expires: None };
        let handle = self.registers.lock()[index].begin_write(began, write);
        let result = runtime.block_on(request.if_revision(seen).send()).map(|written| applied(&written));
        let error = result.as_ref().err().map_or_default(ToString::to_string);
        let outcome = runtime.block_on(settle(client, &item, result));
        let ended = self.load.tick();
        let history = &mut self.registers.lock()[index];
        let (decided, revision) = match outcome {
            Some((Outcome::Applied, revision)) => (register::Outcome::Applied, revision),
            Some((Outcome::ConditionFailed, revision)) => (register::Outcome::ConditionFailed, revision),
            Some((Outcome::Canceled, _)) => {
                history.cancel(handle, ended);
                return Err(error);
            }
            Some(other) => panic!("{item:?}: {other:?}"),
            None => {
                history.abandon(handle);
                return Err(error);
            }
        };
        history.decide(handle, ended, decided, revision.as_u64());
        Ok(())
    }

    fn with_page<T>(&self, key: &str, action: impl FnOnce(&mut ItemHistory) -> T) -> T {
        action(self.pages.lock().entry(key.to_owned()).or_insert_with(|| ItemHistory::new(Policy::Siblings)))
    }

    fn check_page(&self, key: &str, began: u64, values: Vec<u64>) {
        // No value expires, so the wall clocks do not matter.
        let read = Read { began, quorum: Quorum::Strict, values, wall_clocks: 0..=0 };
        self.with_page(key, |page| {
            page.check_read(&read).unwrap_or_else(|anomaly| panic!("page {key}: {anomaly}\n{read:?}\n{page:?}"));
        });
    }

    /// Reads a page over HTTP, and overwrites or deletes it.
    fn use_page(&self, NodeClients { http, .. }: &NodeClients) -> Result<(), String> {
        let key = self.choose_key(1);
        let target = format!("{}?quorum=strict", item_path(PAGES, &key));
        let began = self.load.tick();
        let response = http.try_request("GET", &target, &[("accept", "application/json")], &[])?;
        let values = if response.status == 404 && response.header("quorate-context").is_some() {
            Vec::new()
        } else {
            check_success(&response)?;
            response.json()["versions"].as_array().expect("an item has versions").iter().map(decode_version).collect()
        };
        self.check_page(&key, began, values);
        pause(200);

        let began = self.load.tick();
        let (method, value) = if random_below(4) == 0 { ("DELETE", None) } else { ("PUT", Some(began)) };
        let write = Write { began, quorum: Quorum::Strict, value, expires_at: None, context: None };
        let handle = self.with_page(&key, |page| page.begin_write(write));
        // The node may retry the write on another owner.
        self.with_page(&key, |page| page.allow([(handle, Exception::Repeated)]));
        check_success(&http.try_request(method, &target, &[], &began.to_be_bytes())?)?;
        self.with_page(&key, |page| page.acknowledge(handle, self.load.tick()));
        Ok(())
    }

    /// Checks a scan as a strict read of every page, including those that it omits: I34 (ordered scans are sorted).
    fn scan_pages(&self, client: &Client) -> Result<(), String> {
        let began = self.load.tick();
        let mut found = self.load.scan(client, &self.prefix)?;
        for key in self.pages.lock().keys() {
            found.entry(key.clone()).or_default();
        }
        for (key, values) in found {
            self.check_page(&key, began, values);
        }
        Ok(())
    }

    fn use_scan(&self, _: &NodeClients) -> Result<(), String> {
        pause(1_000);
        self.scan_pages(&self.load.client)
    }

    fn record_object_call(&self, key: &str, action: Action, began: u64, ended: Option<u64>) {
        let call = Call { ended, ..Call::new(action, Quorum::Strict, began) };
        self.objects.lock().entry(key.to_owned()).or_default().calls.push(call);
    }

    fn read_object(&self, s3: &S3Client, key: &str) -> Result<(), String> {
        let began = self.load.tick();
        let response = request_object(s3, "GET", key, &[])?;
        let mut fields = BTreeMap::new();
        if response.status != 404 || !text(&response.body).contains("NoSuchKey") {
            check_success(&response)?;
            let version = response.body.first_chunk().copied().map_or(0, usize::from_be_bytes);
            let bytes = response.body.len();
            assert!(response.body == object_content(version), "object {key} has {bytes} bytes that no client wrote");
            fields.insert(0, version);
        }
        self.record_object_call(key, Action::ReadFields(fields), began, Some(self.load.tick()));
        Ok(())
    }

    /// Reads an object, and overwrites or deletes it. The pauses keep its history below the checker's 128 calls.
    fn use_object(&self, NodeClients { s3, .. }: &NodeClients) -> Result<(), String> {
        let key = self.choose_key(5);
        self.read_object(s3, &key)?;
        pause(1_000);

        let version = random_below(u32::MAX) as usize;
        let (method, body, action) = match random_below(4) {
            0 => ("DELETE", Vec::new(), Action::Delete),
            _ => ("PUT", object_content(version), Action::Write([(0, Some(version))].into())),
        };
        let began = self.load.tick();
        let result = request_object(s3, method, &key, &body).and_then(|response| check_success(&response));
        self.record_object_call(&key, action, began, result.is_ok().then(|| self.load.tick()));
        result
    }

    fn use_bank(&self, NodeClients { dynamodb, .. }: &NodeClients) -> Result<(), String> {
        self.load.bank.read_accounts(dynamodb)?;
        pause(700);
        self.load.bank.transfer(dynamodb)
    }
}

fn list_keys(load: &Load, table: &'static str, prefix: &str) -> Vec<String> {
    let name = table_name(table);
    let listed = wait_for_slowly("the keys are listed", || {
        let keys = load.client.keys_with_prefix(&name, prefix.as_bytes(), None, usize::MAX);
        load.runtime.block_on(keys).map_err(|error| error.to_string())
    });
    listed.keys.iter().map(|key| text(key)).collect()
}

/// Returns the keys that start with `prefix`, of each table and of the bucket.
pub(super) fn live_keys(load: &Load, s3: &S3Client, prefix: &str) -> ([Vec<String>; 3], Vec<String>) {
    let listing = wait_for_slowly("the objects are listed", || {
        let response =
            s3.http.try_request("GET", &s3.presign("GET", &format!("/{BUCKET}?prefix={prefix}"), None), &[], &[])?;
        check_success(&response).map(|()| response.body)
    });
    (TABLES.map(|table| list_keys(load, table, prefix)), elements(&listing, "Key"))
}

/// Sleeps for a random time from half to one and a half of the mean.
fn pause(mean_millis: u32) {
    thread::sleep(Duration::from_millis((mean_millis / 2 + random_below(mean_millis)).into()));
}

fn decode_version(version: &Json) -> u64 {
    number(&STANDARD.decode(version["value"].as_str().expect("expected a string")).expect("expected base64"))
}

/// Returns incompressible bytes that start with `version`.
fn object_content(version: usize) -> Vec<u8> {
    [version.to_be_bytes().to_vec(), random_bytes(version as u64, OBJECT_BYTES)].concat()
}

fn request_object(s3: &S3Client, method: &str, key: &str, body: &[u8]) -> Result<HttpResponse, String> {
    s3.http.try_request(method, &s3.presign(method, &format!("/{BUCKET}/{key}"), None), &[], body)
}

fn check_success(response: &HttpResponse) -> Result<(), String> {
    match response.status {
        200 | 204 => Ok(()),
        status => Err(format!("status {status}: {}", text(&response.body))),
    }
}
