"""The refusals that the generated checks expect; any other refusal fails a check, instead of making it pass."""

# Words of an error message → the algorithms that may give this message.
EXPECTED = {
    "sends each neighbour a different value": "fedavg fedmd",
    "the same exact mean": "student_distillation",
    "--audit does not work": """
        student_distillation
        apfl async_distillation augmented_distillation deprl ditto ditto_neighbors dual_distillation fed_distill
        fedbn fedgh fedper fedproto fedrep fedsa_lora fedtgp fml ifca lg_fedavg pfedme
    """,
    "needs 2 senders in a round": "fedasync",
    "faults are drawn per round, not in time": "ad_psgd async_distillation fedasync fedbuff",
    "--clock does not work": """
        apfl centralized co_regularization corlsr def_kt fed_distill fedgh fedproto fedtgp fml gossip ifca lg_fedavg
        moon pfedme qffl
    """,
    "a deadline or over-selection does not work": "apfl ifca moon pfedme qffl",
    "--epsilon does not work": "ad_psgd apfl async_distillation fedasync fedbuff ifca pfedme",
    "the privacy guarantee epsilon does not": """
        co_regularization corlsr def_kt deprl dfedsam ditto ditto_neighbors fed_distill fedbn fedct fedct_neighbors
        fedgh fedper fedproto fedrep fedsa_lora fedsam fedtgp fml gossip idkd
    """,
    "the training losses have no noise": "qffl",
    "does not work with epsilon": "moon",
    "epsilon needs steps that draw": "local_dsgd",
    "--byzantine does not work": "ad_psgd async_distillation",
    "averages, or uses trimmed_mean": """
        apfl ditto ds_fl fedadam fedavg fedavgm fedbn feddyn fedmd fednova fedper fedprox fedrep fedsa_lora fedsam
        fedyogi ffa_lora fml lg_fedavg moon pfedme qffl scaffold
    """,
    "--over_selection draws additional devices": "ad_psgd async_distillation fedasync fedbuff",
    "whose devices share no rounds": "ad_psgd async_distillation fedasync fedbuff",
    "--personal_steps is only for": "centralized",
    "--server_learning_rate needs --server_optimizer": "fedavg fedbuff fedprox fedsam ffa_lora mine",
    "adds its momentum to plain SGD": "quasi_global_momentum",
    "leave out the faults": "exact_diffusion relaysgd",
    "because the compression error is never sent": "gradient_tracking",
    "fixes --server_optimizer": "fedavgm fedyogi",
    "has its own loss, which cannot use": "def_kt fedct fedct_neighbors idkd",
    "prescribes the loss on private examples": "def_kt fedct fedct_neighbors idkd",
    "needs a mixer that": "exact_diffusion gradient_tracking",
    "needs linear models that see all features": "co_regularization corlsr",
    "does not work with feature views": "fml",
    "fails for inputs [B, 4, 2]": "fedbn fedsa_lora ffa_lora",  # their model in `variations.py` needs all features
    "normalizes the updates of SGD": "fednova",
    "all devices need the same architecture": """
        ad_psgd apfl choco def_kt deprl dfedavgm dfedsam ditto ditto_neighbors dsgd dynamic_averaging
        exact_diffusion fedadam fedasync fedavg fedavgm fedbn fedbuff feddyn fednova fedper fedprox fedrep
        fedsa_lora fedsam fedyogi ffa_lora gossip gradient_tracking idkd ifca local_dsgd moon pfedme push_sum qffl
        quasi_global_momentum relaysgd scaffold tree_dsgd
    """,
    "trains one model, but": "centralized",
    "this graph has faults": "dsgd",
    "every device knows all reference examples": "server_distillation",
    "use a denser graph": "distillation dsgd",
    "needs a running value": "augmented_distillation dual_distillation",
    "leave out training_rates": """
        compressed_feddf fedavg_per_architecture student_distillation
        cmfd def_kt ditto ds_fl fed_distill fedct fedct_neighbors feddf feddyn fedgh fedmd fedproto fedprox fedtgp
        fml gossip gradient_tracking idkd kt_pfl lg_fedavg quasi_global_momentum scaffold
    """,
}
for _words in (
    "--audit does not work",
    "--clock does not work",
    "--epsilon does not work",
    "all devices need the same architecture",
):
    EXPECTED[_words] += " beer diana ef21 extra l_svrg lead marina powersgd scaffnew"
EXPECTED["needs an unbiased compressor"] = "diana marina"
EXPECTED["needs all devices and all links"] = "beer extra lead"


def check_refusal(algorithm, error):
    """Accept a listed refusal, and the message that an algorithm does not use a setting."""
    listed = any(words in str(error) and algorithm in names.split() for words, names in EXPECTED.items())
    is_unused = any(words in str(error) for words in ("not used by", f"has no effect on {algorithm} with"))
    is_unused |= str(error).startswith(f"{algorithm} fixes --")
    assert listed or is_unused, f"{algorithm} gives a refusal that refusals.py does not list: {error}"
