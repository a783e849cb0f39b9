"""Where and how compiled JAX code runs: sharding, placement of data, host resources and the execution plan."""
