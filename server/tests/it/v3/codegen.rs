//! Checks that `proto/src/generated` matches `proto/*.proto`. `UPDATE_EXPECT=1` rewrites it.

use std::fs;

use prost::Message as _;
use prost_build::{Config, Module};

use crate::support::programs::server_directory;

#[test]
fn generated_messages_are_current() {
    let root = server_directory();
    let sources = fs::read_dir(root.join("proto")).unwrap();
    let mut sources: Vec<_> = sources.map(|entry| entry.unwrap().path()).collect();
    sources.retain(|path| path.extension().is_some_and(|it| it == "proto"));
    sources.sort();
    let mut descriptors = protox::compile(sources, [root.join("proto")]).unwrap();
    let mut modules = Vec::new();
    for file in &mut descriptors.file {
        modules.push((
            Module::from_protobuf_package_name(file.package()),
            file.clone(),
        ));
        file.source_code_info = None;
    }
    let code = Config::new().bytes(["."]).generate(modules).unwrap();
    let code = code.into_iter().map(|(module, code)| {
        let name = module.parts().collect::<Vec<_>>().join("_");
        (format!("{name}.rs"), code.into_bytes())
    });
    let descriptors = ("descriptors.binpb".to_owned(), descriptors.encode_to_vec());
    for (name, expected) in code.chain([descriptors]) {
        let path = root.join("proto/src/generated").join(&name);
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            fs::write(&path, &expected).unwrap();
        }
        assert!(
            fs::read(&path).unwrap() == expected,
            "{name} is out of date; rerun this test with UPDATE_EXPECT=1"
        );
    }
}
