"""Optional CPU kernels in C++ for convolutions and pooling; without a compiler, plain JAX takes their place.

Dense models have no kernel. A fused step of an MLP would make a round only about 1.2 times as fast, and half of a round
of linear models consists of matrix multiplications that are as fast as OpenBLAS's.
"""
