"""Every kind of promise, crossed with everything that changes a tree; and the remedies of `doctor`."""
