//! The workloads as requests of the v2 keys API.

use std::io;
use std::rc::Rc;

use crate::fan_out::{EventScanner, FanOut, Watcher};
use crate::http1::{Connection, Endpoint, Head};
use crate::plan::{Operation, Plan};
use crate::report::Failure;

const MESSAGE_BYTES_MAX: usize = 300;

pub(super) struct Session {
    endpoint: Rc<Endpoint>,
    directory: Rc<str>,
    /// Taken during a request, so that the next one reconnects after an error or a timeout.
    connection: Option<Connection>,
    request: Vec<u8>,
}

impl Session {
    pub(super) fn new(endpoint: Rc<Endpoint>, prefix: &str) -> Self {
        Self {
            endpoint,
            directory: format!("/v2/keys{prefix}").into(),
            connection: None,
            request: Vec::new(),
        }
    }

    pub(super) async fn connect(&self) -> io::Result<Self> {
        Ok(Self {
            endpoint: Rc::clone(&self.endpoint),
            directory: Rc::clone(&self.directory),
            connection: Some(self.endpoint.connect().await?),
            request: Vec::new(),
        })
    }

    pub(super) async fn send(
        &mut self,
        plan: &Plan,
        number: u64,
        value: &[u8],
    ) -> Result<(), Failure> {
        let (key, query) = (plan.key(number), plan.query);
        match plan.operation(number) {
            Operation::Put => self.encode("PUT", format_args!("/{key}"), &[b"value=", value]),
            Operation::Get => self.encode("GET", format_args!("/{key}{query}"), &[]),
            Operation::Txn => {
                let form: [&[u8]; 4] = [b"value=", value, b"&prevValue=", value];
                self.encode("PUT", format_args!("/{key}"), &form)
            }
            Operation::Range => self.encode("GET", format_args!("{query}"), &[]),
        }?;
        let (connection, head) = self.begin().await?;
        self.finish(connection, &head).await
    }

    pub(super) async fn watch(mut self, fan_out: Rc<FanOut>) -> Result<Watcher, Failure> {
        self.encode(
            "GET",
            format_args!("?wait=true&recursive=true&stream=true"),
            &[],
        )?;
        let (mut connection, head) = self.begin().await?;
        Ok(Box::pin(async move {
            if head.status != 200 {
                return self.finish(connection, &head).await;
            }
            let mut scanner = EventScanner::default();
            Ok(connection
                .read_body(&head, |bytes| scanner.scan(bytes, &fan_out))
                .await?)
        }))
    }

    pub(super) async fn delete_all(mut self) -> Result<(), Failure> {
        self.encode("DELETE", format_args!("?recursive=true"), &[])?;
        let (connection, head) = self.begin().await?;
        if head.status == 404 {
            return Ok(());
        }
        self.finish(connection, &head).await
    }

    fn encode(
        &mut self,
        method: &str,
        suffix: std::fmt::Arguments<'_>,
        form: &[&[u8]],
    ) -> io::Result<()> {
        let path = format_args!("{}{suffix}", self.directory);
        self.endpoint.encode(&mut self.request, method, path, form)
    }

    async fn begin(&mut self) -> io::Result<(Connection, Head)> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Box::pin(self.endpoint.connect()).await?,
        };
        let head = connection.send(&self.request).await?;
        Ok((connection, head))
    }

    async fn finish(&mut self, mut connection: Connection, head: &Head) -> Result<(), Failure> {
        let is_success = (200..300).contains(&head.status);
        let limit = if is_success { 0 } else { MESSAGE_BYTES_MAX };
        let mut message = Vec::new();
        let keep = |bytes: &[u8]| {
            message.extend_from_slice(&bytes[..bytes.len().min(limit - message.len())]);
        };
        connection.read_body(head, keep).await?;
        self.connection = (!head.closes).then_some(connection);
        if is_success {
            return Ok(());
        }
        let message = String::from_utf8_lossy(&message);
        Err(Failure::Refused(format!(
            "HTTP {}: {}",
            head.status,
            message.trim()
        )))
    }
}
