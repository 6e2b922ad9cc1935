//! The library's client for Python. `globalfs/_native.pyi` has the signatures, and the rest of the package adapts them
//! to fsspec.

mod connection;
mod files;
mod worker;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::connection::{Connection, Feed};
    #[pymodule_export]
    use crate::files::{NewFile, Reader};

    #[pyo3::pyfunction]
    fn tenant_config(name: &str) -> pyo3::PyResult<std::ffi::OsString> {
        fs_client::Client::tenant_config(name)
            .map(Into::into)
            .map_err(crate::connection::invalid)
    }
}
