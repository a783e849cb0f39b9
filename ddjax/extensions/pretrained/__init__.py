"""Pretrained models of the Hugging Face Hub, and the features that they compute."""
