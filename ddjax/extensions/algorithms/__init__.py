"""The algorithms other than distillation, local training, D-SGD and FedAvg; each file registers its own."""
