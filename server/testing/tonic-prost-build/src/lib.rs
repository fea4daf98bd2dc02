//! A replacement for the few functions of `tonic-prost-build` that `etcd-client`'s build script
//! calls. The workspace's manifest patches it in.
//!
//! The original runs `protoc`, and `cargo test` must need no installed program. This crate parses
//! the `.proto` files with protox instead, and passes them to the same code generators.

#![forbid(unsafe_code)]

use std::error::Error;

use prost_build::{Config, Method, Service, ServiceGenerator};
use tonic_build::{CodeGenBuilder, manual};

/// Generates messages and clients.
#[derive(Debug)]
pub struct Builder;

/// Returns the generator.
pub fn configure() -> Builder {
    Builder
}

impl Builder {
    /// Accepts only `false`.
    pub fn build_server(self, is_wanted: bool) -> Self {
        assert!(!is_wanted, "only clients can be generated without protoc");
        self
    }

    /// Writes one file for each protobuf package to `OUT_DIR`.
    pub fn compile_protos(self, files: &[&str], includes: &[&str]) -> Result<(), Box<dyn Error>> {
        let descriptors = protox::compile(files, includes)?;
        Ok(Config::new()
            .service_generator(Box::new(self))
            .compile_fds(descriptors)?)
    }
}

impl ServiceGenerator for Builder {
    fn generate(&mut self, service: Service, code: &mut String) {
        let methods = service.methods.iter().map(describe).collect();
        let client = CodeGenBuilder::new()
            .emit_package(true)
            .generate_client(&Description { service, methods }, "");
        code.push_str(&client.to_string());
    }
}

/// A service in the form that tonic's generator takes.
struct Description {
    service: Service,
    methods: Vec<manual::Method>,
}

impl tonic_build::Service for Description {
    type Comment = String;
    type Method = manual::Method;

    fn name(&self) -> &str {
        &self.service.name
    }

    fn package(&self) -> &str {
        &self.service.package
    }

    fn identifier(&self) -> &str {
        &self.service.proto_name
    }

    fn methods(&self) -> &[manual::Method] {
        &self.methods
    }

    fn comment(&self) -> &[String] {
        &[]
    }
}

fn describe(method: &Method) -> manual::Method {
    // The client is in a module below its messages.
    let mut builder = manual::Method::builder()
        .name(&method.name)
        .route_name(&method.proto_name)
        .input_type(format!("super::{}", method.input_type))
        .output_type(format!("super::{}", method.output_type))
        .codec_path("tonic_prost::ProstCodec");
    if method.client_streaming {
        builder = builder.client_streaming();
    }
    if method.server_streaming {
        builder = builder.server_streaming();
    }
    builder.build()
}
