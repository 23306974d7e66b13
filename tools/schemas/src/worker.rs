//! The child process that compiles schemas and decodes data, and its supervisor in the parent.
//!
//! The parent writes a request to the worker's standard input and waits for the response. Both are frames: a tag and a
//! length, each a big-endian `u32`, and then that many bytes. The worker enforces its own limits by exiting, so the
//! parent needs no timeout.

use std::io::{self, BufReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use usize_cast::IntoUsize;

use crate::avro::AvroSchema;
use crate::protobuf::ProtobufSchema;
use crate::{LibraryError, SchemaError, SchemaText, SchemaType, clip_cause};

/// The argument with which a decoder starts its worker.
pub const WORKER_COMMAND: &str = "decode-schemas";

/// The memory of a worker, including its stack. The libraries recurse through nested types and values. A record that
/// needs more is shown as raw bytes, with the reason.
const MEMORY_BYTES_MAX: u64 = 256 << 20;
const STACK_BYTES: usize = 32 << 20;

/// The time for one request, and the exit code of a worker that exceeds it. The record is then shown as raw bytes, with
/// the reason.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(2);
const TIMEOUT_EXIT_CODE: u8 = 124;

/// Rust raises this signal after a failed allocation or a stack overflow.
const SIGABRT: i32 = 6;

/// The size of a response. One byte of data can stand for a long name.
const JSON_BYTES_MAX: usize = 4 << 20;

/// The number of compiled schemas after which a worker is replaced.
const SCHEMAS_MAX: usize = 128;

/// The tag of a request that contains a [`SchemaText`] as JSON. Any other request contains data, and its tag is the
/// index of its schema among those that the worker has compiled.
const COMPILE: u32 = u32::MAX;

/// The tags of a response, which contains JSON or the text of an error.
const SUCCESS: u32 = 0;
const FAILURE: u32 = 1;

/// Starts a worker when one is needed, and replaces it after it has exited.
pub(crate) struct Supervisor {
    program: PathBuf,
    worker: Option<Worker>,
}

impl Supervisor {
    pub(crate) fn new(program: PathBuf) -> Self {
        Self { program, worker: None }
    }

    pub(crate) fn decode(&mut self, schema: &Arc<SchemaText>, data: &[u8]) -> Result<Vec<u8>, SchemaError> {
        let running = self.worker.take().filter(|worker| worker.schemas.len() < SCHEMAS_MAX);
        let is_new = running.is_none();
        let mut worker = match running {
            Some(worker) => worker,
            None => Worker::spawn(&self.program).map_err(|error| SchemaError::Spawn(error.to_string()))?,
        };
        let result = worker.decode(schema, data);
        match worker.child.try_wait() {
            Ok(None) => self.worker = Some(worker),
            // Other schemas may have used up its memory, or it may have been killed while it was idle.
            Ok(Some(status)) if !is_new && status.signal().is_some() => return self.decode(schema, data),
            _ => {}
        }
        result
    }
}

struct Worker {
    child: Child,
    requests: ChildStdin,
    responses: BufReader<ChildStdout>,
    /// The schemas that it has compiled, in order.
    schemas: Vec<Arc<SchemaText>>,
}

impl Worker {
    fn spawn(program: &Path) -> io::Result<Self> {
        let mut command = Command::new(program);
        // In its own process group, the worker does not receive a Ctrl-C that the parent handles.
        command.arg0("sakia").arg(WORKER_COMMAND).env_clear().process_group(0);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let requests = child.stdin.take().expect("standard input is a pipe");
        let responses = BufReader::new(child.stdout.take().expect("standard output is a pipe"));
        Ok(Self { child, requests, responses, schemas: Vec::new() })
    }

    fn decode(&mut self, schema: &Arc<SchemaText>, data: &[u8]) -> Result<Vec<u8>, SchemaError> {
        let index = self.schemas.iter().position(|compiled| compiled == schema).unwrap_or(self.schemas.len());
        if index == self.schemas.len() {
            let text = serde_json::to_vec(&**schema).expect("a schema consists of strings");
            self.call(COMPILE, &text).map_err(SchemaError::InvalidSchema)?;
            self.schemas.push(Arc::clone(schema));
        }
        let tag = u32::try_from(index).expect("a worker has at most SCHEMAS_MAX schemas");
        self.call(tag, data).map_err(SchemaError::InvalidData)
    }

    /// Returns the response, or the cause of the failure. A worker that does not respond has exited on return.
    fn call(&mut self, tag: u32, request: &[u8]) -> Result<Vec<u8>, String> {
        let sent = write_frame(&mut self.requests, tag, request);
        match sent.and_then(|()| read_frame(&mut self.responses, JSON_BYTES_MAX)) {
            Ok((SUCCESS, json)) => Ok(json),
            Ok((_, cause)) => Err(clip_cause(String::from_utf8_lossy(&cause))),
            Err(_) => Err(self.stop()),
        }
    }

    /// Kills the process unless it has exited, and describes why it ended.
    fn stop(&mut self) -> String {
        match self.child.kill().and_then(|()| self.child.wait()) {
            Ok(status) if status.code() == Some(TIMEOUT_EXIT_CODE.into()) => {
                format!("it exceeds the time limit of {} seconds", REQUEST_TIME_MAX.as_secs())
            }
            Ok(status) if status.signal() == Some(SIGABRT) => {
                format!("it exceeds the memory limit of {} MiB, or is nested too deeply", MEMORY_BYTES_MAX >> 20)
            }
            Ok(status) => format!("the decoder process ended with {status}"),
            Err(error) => format!("the decoder process failed: {error}"),
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Serves the requests of a [`SchemaDecoder`](crate::SchemaDecoder) until standard input ends. The caller must be the
/// main thread and exit with the result, which is what stops a request that takes too long.
pub fn run_worker() -> ExitCode {
    let (progress, watchdog) = mpsc::channel();
    let server = sakia_io::limit_process_memory(MEMORY_BYTES_MAX)
        .and_then(|()| thread::Builder::new().stack_size(STACK_BYTES).spawn(move || serve(&progress)));
    let Ok(server) = server else { return ExitCode::FAILURE };
    while watchdog.recv().is_ok() {
        if watchdog.recv_timeout(REQUEST_TIME_MAX) == Err(RecvTimeoutError::Timeout) {
            return ExitCode::from(TIMEOUT_EXIT_CODE);
        }
    }
    match server.join() {
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

/// Notifies `progress` at the start and at the end of the work for each request.
fn serve(progress: &Sender<()>) -> io::Result<()> {
    let mut schemas = Vec::new();
    loop {
        let (tag, request) = read_frame(&mut io::stdin(), usize::MAX)?;
        progress.send(()).map_err(io::Error::other)?;
        let result = handle(&mut schemas, tag, &request).map_err(clip_cause);
        progress.send(()).map_err(io::Error::other)?;
        match result {
            Ok(json) => write_frame(&mut io::stdout(), SUCCESS, &json)?,
            Err(cause) => write_frame(&mut io::stdout(), FAILURE, cause.as_bytes())?,
        }
    }
}

enum Schema {
    Avro(Box<AvroSchema>),
    Protobuf(ProtobufSchema),
}

fn handle(schemas: &mut Vec<Schema>, tag: u32, request: &[u8]) -> Result<Vec<u8>, LibraryError> {
    if tag == COMPILE {
        let SchemaText { schema_type, sources } = serde_json::from_slice(request)?;
        schemas.push(match schema_type {
            SchemaType::Avro => Schema::Avro(Box::new(AvroSchema::compile(&sources)?)),
            SchemaType::Protobuf => Schema::Protobuf(ProtobufSchema::compile(&sources)?),
            SchemaType::Json => unreachable!("JSON needs no worker"),
        });
        return Ok(Vec::new());
    }
    let json = match &schemas[tag.into_usize()] {
        Schema::Avro(schema) => schema.decode(request)?,
        Schema::Protobuf(schema) => schema.decode(request)?,
    };
    if json.len() > JSON_BYTES_MAX {
        return Err(format!("it is larger than {} MiB as JSON", JSON_BYTES_MAX >> 20).into());
    }
    Ok(json)
}

fn write_frame(output: &mut impl Write, tag: u32, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    output.write_all(&[&tag.to_be_bytes(), &length.to_be_bytes(), bytes].concat())?;
    output.flush()
}

fn read_frame(input: &mut impl Read, max_bytes: usize) -> io::Result<(u32, Vec<u8>)> {
    let mut header = [[0; 4]; 2];
    input.read_exact(header.as_flattened_mut())?;
    let [tag, length] = header.map(u32::from_be_bytes);
    if length.into_usize() > max_bytes {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; length.into_usize()];
    input.read_exact(&mut bytes)?;
    Ok((tag, bytes))
}
